-- Acquires a lock, or a place of a semaphore, in order of arrival. Free places are offered to older
-- waiters first. If none is left for us, our token joins the queue.
--
-- KEYS          the places (one for an ordinary lock), then the queue
-- ARGV[1], [2]  the nonce and our token
-- ARGV[3]       the TTL in ms
-- ARGV[4]       the number of the place in KEYS[1], counted from 1
-- ARGV[5]       how many ms the caller has waited
-- ARGV[6]       how many more ms the caller will wait; 0 leaves the queue after this attempt
-- ARGV[7]       how many ms an offer to the caller must last, not counting ARGV[8]
-- ARGV[8]       the caller's polling interval in ms, per position in the queue
-- Reply         {nonce, index in KEYS} if that place is now ours
--               {nonce, 0, remaining ms (-1: no expiry), the holder's value, position} otherwise;
--                 the position counts from 1, and is 0 if our token does not wait in the queue
--               an error if the server refuses writes (see not_ours.lua)
-- Inherits      nonce, token, read, is_refused, REPORTED_BYTES (begin.lua)
--               queue, LIFE_MS, LONGEST_OFFER_MS (queue.lua)

local place_count = #KEYS - 1
local ttl = ARGV[3]
local first_place = tonumber(ARGV[4])
local last_place = first_place + place_count - 1
local waited_ms = tonumber(ARGV[5])
local wait_left_ms = tonumber(ARGV[6])
local offer_ms = tonumber(ARGV[7])
-- A waiter that does not watch the key polls after this time, multiplied by its position.
local interval_ms = tonumber(ARGV[8])

-- The longest time between two polls of a waiter. lock/locker/wait.rs uses the same limit.
local LONGEST_PAUSE_MS = 330
local NO_POSITION = 0

local free = {}
-- The holder whose place expires first.
local blocker
local blocker_ms = 0
for number = 1, place_count do
  local holder = read(KEYS[number])
  if holder == token then
    -- The place was offered to us, or the reply to an earlier attempt was lost.
    redis.call('PEXPIRE', KEYS[number], ttl)
    if queue.previous_entry then queue.save() end
    return {nonce, number}
  elseif not holder then
    free[#free + 1] = number
  elseif #free == 0 then
    local remaining_ms = redis.call('PTTL', KEYS[number])
    if not blocker or remaining_ms >= 0 and (blocker_ms < 0 or remaining_ms < blocker_ms) then
      blocker = holder
      blocker_ms = remaining_ms
    end
  end
end

local own = {
  -- Keep the earlier time of arrival, or an attempt that the network delayed would lose its position.
  since = math.min(queue.now - waited_ms, queue.previous_entry and queue.previous_entry.since or queue.now),
  valid_until = queue.now + math.min(wait_left_ms, LIFE_MS),
  first_place = first_place,
  last_place = last_place,
  token = token,
}
local behind = 0
while queue.entries[behind + 1] and queue.entries[behind + 1].since <= own.since do
  behind = behind + 1
end
table.insert(queue.entries, behind + 1, own)

local taken
if #free > 0 and queue.now < queue.pause_until then
  blocker = ''
  blocker_ms = queue.pause_until - queue.now
elseif #free > 0 then
  -- These places became free without an offer: they expired, or were released for a pause or by a
  -- client that does not use the queue. Give each place to its oldest waiter.
  queue.busy_since = nil
  for _, number in ipairs(free) do
    local entry, index = queue.oldest_for(first_place + number - 1)
    if not entry then break end
    if entry ~= own then
      blocker = entry.token
      blocker_ms = entry.offer_ms
      queue.offer(KEYS[number], index, 'NX')
    -- SET NX fails if the server runs other commands during a script, and one of them took the place.
    elseif redis.call('SET', KEYS[number], token, 'NX', 'PX', ttl) then
      taken = number
      table.remove(queue.entries, index)
    end
  end
end
if taken then
  if queue.key_exists then queue.save() end
  return {nonce, taken}
end

-- Only entries that accept one of our places are ahead of us.
local position = 1
local own_index = 1
while queue.entries[own_index] ~= own do
  local entry = queue.entries[own_index]
  if entry.first_place <= last_place and first_place <= entry.last_place then position = position + 1 end
  own_index = own_index + 1
end
own.offer_ms = math.min(offer_ms + math.min(interval_ms * position, LONGEST_PAUSE_MS), LONGEST_OFFER_MS)
local is_last_attempt = wait_left_ms == 0
if is_last_attempt then table.remove(queue.entries, own_index) end

local written = queue.save()
local is_saved = written and not (type(written) == 'table' and written.err)
-- A waiter that did not fit into a full queue still gets its position. Without a position, that
-- waiter would send an attempt whenever the lock changes hands.
if is_last_attempt or not is_saved then position = NO_POSITION end
-- A demoted master may report an outdated holder, but refuses writes. If `save` sent no write, send
-- one that changes nothing, so that such a server returns an error.
if not written and #free == 0 then written = redis.pcall('SET', KEYS[1], '', 'NX', 'PX', 1) end
if is_refused(written) then return written end
return {nonce, 0, blocker_ms, string.sub(blocker or '', 1, REPORTED_BYTES), position}
