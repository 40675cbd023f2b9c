-- Resets the TTL of the lock if it is ours.
--
-- KEYS[1]       the lock
-- ARGV[1], [2]  the nonce and our token
-- ARGV[3]       the TTL in ms
-- Reply         nonce if the lock was renewed
--               Otherwise the script continues in not_ours.lua.
-- Inherits      nonce, token, read (begin.lua)
-- Provides      lock, holder

local lock = KEYS[1]
local ttl = ARGV[3]

local holder = read(lock)
if holder == token then
  redis.call('PEXPIRE', lock, ttl)
  return nonce
end
