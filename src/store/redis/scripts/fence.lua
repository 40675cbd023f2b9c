-- Issues the next fencing token if the lock is ours. Fencing tokens stay below 2^53, so Lua
-- represents them exactly.
--
-- KEYS[1]       the lock
-- KEYS[2]       the counter, which stores the last fencing token
-- ARGV[1], [2]  the nonce and our token
-- ARGV[3]       the margin for the counter's expiry, in ms
-- Reply         {nonce, 1, the fencing token as text} if the lock is ours
--               Otherwise the script continues in not_ours.lua.
-- Inherits      nonce, token, read (begin.lua)
-- Provides      lock, holder
--
-- Numbers are the server's time in microseconds, or one more than the last number if that is
-- greater. So the last number is needed only until the clock has passed it. The counter expires
-- then, plus the margin, by the same clock: if the clock is set back, the counter lives longer by as much.
local lock = KEYS[1]
local counter = KEYS[2]
local margin_ms = tonumber(ARGV[3])

local holder = read(lock)
if holder == token then
  local time = redis.call('TIME')
  local now_us = tonumber(time[1]) * 1000000 + tonumber(time[2])
  local last = tonumber(redis.call('GET', counter) or 0)
  local number = math.max(now_us, last + 1)
  local ttl_ms = math.ceil((number - now_us) / 1000) + margin_ms
  -- Lua 5.1 would write a number of this size with an exponent.
  local text = string.format('%.0f', number)
  redis.call('SET', counter, text, 'PX', string.format('%.0f', ttl_ms))
  return {nonce, 1, text}
end
