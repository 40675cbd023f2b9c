-- Tests whether the server permits the commands that locks need, by running them on a test key.
--
-- KEYS          one or two keys: the first selects the server, and the last is the test key
-- ARGV[1], [2]  the nonce and our token
-- ARGV[3]       the test key's TTL in ms; 1 deletes the key before the script returns
-- Reply         nonce, or the error of the command that failed
-- Inherits      nonce, token (begin.lua)

local key = KEYS[#KEYS]
local ttl = ARGV[3]

-- With this ttl, the client asks to delete the key (`AT_ONCE` in commands.rs).
local AT_ONCE = '1'

-- SET comes first, because a full server refuses only the first write of a script.
redis.call('SET', key, token, 'PX', ttl)
redis.call('GET', key)
redis.call('PTTL', key)
redis.call('PEXPIRE', key, ttl)
if ttl == AT_ONCE then redis.call('DEL', key) end
return nonce
