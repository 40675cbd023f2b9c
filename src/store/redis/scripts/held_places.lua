-- Returns which places of a semaphore have a value of any type, and writes nothing.
--
-- KEYS          the places
-- ARGV[1]       the nonce; this script takes no token
-- Reply         {nonce, then for each place 1 if it is held, and otherwise 0}
-- Inherits      nonce (begin.lua)

local reply = {nonce}
for index, place in ipairs(KEYS) do
  -- A service's user may not run EXISTS.
  reply[index + 1] = redis.call('PTTL', place) == -2 and 0 or 1
end
return reply
