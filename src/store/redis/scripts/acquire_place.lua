-- Acquires the first free place of a semaphore (`at_most`). Each place is a lock with its own key.
-- If a place is already ours, resets its TTL instead.
--
-- KEYS          the places
-- ARGV[1], [2]  the nonce and our token
-- ARGV[3]       the TTL in ms
-- Reply         {nonce, index in KEYS} if that place is now ours
--               {nonce, 0, remaining ms (-1: no expiry), the holder's value} if all are held;
--                 this describes the place that expires first
--               an error if the server refuses writes (see not_ours.lua)
-- Inherits      nonce, token, read, is_refused, REPORTED_BYTES (begin.lua)

local places = KEYS
local ttl = ARGV[3]

local first_free
-- The holder whose place expires first.
local blocker
local blocker_ms
-- The loop continues after a free place, because a later one can be ours.
for number, key in ipairs(places) do
  local holder = read(key)
  if holder == token then
    -- The answer to an earlier attempt was lost.
    redis.call('PEXPIRE', key, ttl)
    return {nonce, number}
  elseif not holder then
    first_free = first_free or number
  elseif not first_free then
    local remaining_ms = redis.call('PTTL', key)
    if not blocker or remaining_ms >= 0 and (blocker_ms < 0 or remaining_ms < blocker_ms) then
      blocker = holder
      blocker_ms = remaining_ms
    end
  end
end

if first_free then
  if redis.call('SET', places[first_free], token, 'NX', 'PX', ttl) then return {nonce, first_free} end
  -- Some servers run other commands during a script, and one of them has taken the place.
  return {nonce, 0, 0, ''}
end
-- An old master may name an outdated holder. This write changes nothing, but fails there.
local written = redis.pcall('SET', places[1], '', 'NX', 'PX', 1)
if is_refused(written) then return written end
return {nonce, 0, blocker_ms, string.sub(blocker, 1, REPORTED_BYTES)}
