-- Returns the holder of the lock, and writes nothing.
--
-- KEYS[1]       the lock
-- ARGV[1]       the nonce; this script takes no token
-- Reply         {nonce, 0} if the lock is free
--               {nonce, 1, remaining ms (-1: no expiry), the holder's value} if it is held
-- Inherits      nonce, read, REPORTED_BYTES (begin.lua)

local lock = KEYS[1]

local holder = read(lock)
if not holder then return {nonce, 0} end
return {nonce, 1, redis.call('PTTL', lock), string.sub(holder, 1, REPORTED_BYTES)}
