-- Releases the lock if it is ours.
--
-- KEYS[1]       the lock
-- ARGV[1], [2]  the nonce and our token
-- Reply         nonce if the lock was released (Redis returns a number faster than an array)
--               Otherwise the script continues in not_ours.lua.
-- Inherits      nonce, token, read (begin.lua)
-- Provides      lock, holder

local lock = KEYS[1]

local holder = read(lock)
if holder == token then
  redis.call('DEL', lock)
  return nonce
end
