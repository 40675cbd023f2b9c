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
--               now, busy_since, pause_until, entries, previous_entry, stored, save, oldest_for,
--                 offer, LIFE_MS, LONGEST_OFFER_MS (queue.lua)

local place_count = #KEYS - 1
local ttl = ARGV[3]
local first_place = tonumber(ARGV[4])
local last_place = first_place + place_count - 1
local waited_ms = tonumber(ARGV[5])
local wait_left_ms = tonumber(ARGV[6])
local offer_ms = tonumber(ARGV[7])
-- A waiter that does not watch the key asks again after this time for each position.
local interval_ms = tonumber(ARGV[8])

-- Such a waiter asks at least this often. The same limit is `LONGEST_PAUSE` in the client.
local LONGEST_PAUSE_MS = 330
local NO_POSITION = 0

local free = {}
-- The holder whose place expires first.
local blocker
local blocker_ms = 0
for number = 1, place_count do
  local holder = read(KEYS[number])
  if holder == token then
    -- The place was offered to us, or the answer to an earlier attempt was lost.
    redis.call('PEXPIRE', KEYS[number], ttl)
    if previous_entry then save() end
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
  -- An attempt that was delayed on its way must not move the entry back.
  since = math.min(now - waited_ms, previous_entry and previous_entry.since or now),
  valid_until = now + math.min(wait_left_ms, LIFE_MS),
  first_place = first_place,
  last_place = last_place,
  token = token,
}
local behind = 0
while entries[behind + 1] and entries[behind + 1].since <= own.since do
  behind = behind + 1
end
table.insert(entries, behind + 1, own)

local taken
if #free > 0 and now < pause_until then
  blocker = ''
  blocker_ms = pause_until - now
elseif #free > 0 then
  -- No release has offered these places: they have expired, or a rival or a pause has left them free.
  busy_since = nil
  for _, number in ipairs(free) do
    local entry, index = oldest_for(first_place + number - 1)
    if not entry then break end
    if entry ~= own then
      blocker = entry.token
      blocker_ms = entry.offer_ms
      offer(KEYS[number], index, 'NX')
    -- This fails if the server runs other commands during a script, and one has taken the place.
    elseif redis.call('SET', KEYS[number], token, 'NX', 'PX', ttl) then
      taken = number
      table.remove(entries, index)
    end
  end
end
if taken then
  if stored then save() end
  return {nonce, taken}
end

-- Only entries that accept one of our places are ahead of us.
local position = 1
local own_index = 1
while entries[own_index] ~= own do
  local entry = entries[own_index]
  if entry.first_place <= last_place and first_place <= entry.last_place then position = position + 1 end
  own_index = own_index + 1
end
own.offer_ms = math.min(offer_ms + math.min(interval_ms * position, LONGEST_PAUSE_MS), LONGEST_OFFER_MS)
local is_last_attempt = wait_left_ms == 0
if is_last_attempt then table.remove(entries, own_index) end

local written = save()
local is_saved = written and not (type(written) == 'table' and written.err)
-- A waiter behind a full queue keeps its position, so that it does not follow each turn.
if is_last_attempt or not is_saved then position = NO_POSITION end
-- An old master may name an outdated holder. If `save` has sent no write that fails there, this is one.
if not written and #free == 0 then written = redis.pcall('SET', KEYS[1], '', 'NX', 'PX', 1) end
if is_refused(written) then return written end
return {nonce, 0, blocker_ms, string.sub(blocker or '', 1, REPORTED_BYTES), position}
