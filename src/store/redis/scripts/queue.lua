-- Reads a lock's queue of waiting processes, and defines the functions that change it.
--
-- KEYS[#KEYS]   the queue
-- ARGV          not read here
-- Reply         none: the script continues in acquire_queued.lua or release_queued.lua
-- Inherits      token, REPORTED_BYTES (begin.lua)
-- Provides      now, busy_since, pause_until, entries, previous_entry, stored, save, oldest_for,
--                 offer, LIFE_MS, LONGEST_OFFER_MS
--
-- The queue is stored as one string:
--
--   2 <clock> <busy since, or 0> <pause until>
--   <waiting since> <valid until> <ms of an offer> <first place> <last place> <token>
--   ...
--
-- 2 is the format. There is one entry for each waiting process, oldest first. Times are ms on the
-- queue's own clock: the stored one minus PTTL. So TIME is not needed, and clients send only durations.
-- Whatever is stored here, it can only make an offer or a pause, and both are bounded.
local queue_key = KEYS[#KEYS]

-- The queue and each entry expire after this time. A waiter renews its entry three times as often.
local LIFE_MS = 1000
-- Bounds the time for which a script blocks the server. Further processes wait without an entry.
local MOST_ENTRIES = 64
-- No script writes a longer line. So many of them and the header fit into the longest text.
local LONGEST_LINE = 200
local LONGEST_TEXT = MOST_ENTRIES * 256
-- Bounds the time for which a dead waiter, or a damaged entry, keeps the lock from the others.
local LONGEST_OFFER_MS = 2000
-- A time with so many digits is exact in a float, also after an addition.
local TIME_DIGITS = 13
-- A limit has at most 255 places.
local PLACE_DIGITS = 3
local LONGEST_TOKEN = REPORTED_BYTES - 1

-- The clock of a new queue starts above 0, which is stored for "not busy".
local now = LIFE_MS
-- Since when the lock has gone from one waiter to the next without being free, or nil.
local busy_since
-- Until then, a free lock is left to rivals that have no entry.
local pause_until = 0
-- The valid entries of other tokens, oldest first.
local entries = {}
-- The stored entry of our token, or nil. It is not in `entries`, so `save` removes it.
local previous_entry

local function read_entries(text)
  for line, since, valid_until, offer_ms, first_place, last_place, owner in
    string.gmatch(text, '\n((%-?%d+) (%d+) (%d+) (%d+) (%d+) (%S+))')
  do
    local entry = {
      since = tonumber(since),
      valid_until = tonumber(valid_until),
      offer_ms = tonumber(offer_ms),
      first_place = tonumber(first_place),
      last_place = tonumber(last_place),
      token = owner,
      line = line,
    }
    -- The entry of a process that has died is not renewed.
    local is_alive = entry.valid_until > now
    -- Another program may have written anything. `since` can have a sign.
    local is_sound = #since <= TIME_DIGITS + 1 and entry.valid_until <= now + LIFE_MS
      and entry.offer_ms > 0 and entry.offer_ms <= LONGEST_OFFER_MS
      and #first_place <= PLACE_DIGITS and #last_place <= PLACE_DIGITS and #owner <= LONGEST_TOKEN
      and #line <= LONGEST_LINE
    if is_alive and is_sound then
      if owner == token then
        previous_entry = entry
      else
        entries[#entries + 1] = entry
      end
    end
  end
end

-- False without a queue, and an error if the key has another type.
local stored = redis.pcall('GET', queue_key)
local clock, stored_busy_since, stored_pause_until =
  string.match(type(stored) == 'string' and stored or '', '^2 (%d+) (%d+) (%d+)')
-- A queue with a length, a clock or an expiry that no script writes is damaged, and counts as empty.
if clock and #stored <= LONGEST_TEXT then
  local remaining_ms = redis.call('PTTL', queue_key)
  if #clock <= TIME_DIGITS and tonumber(clock) > LIFE_MS and remaining_ms >= 0 and remaining_ms <= LIFE_MS then
    now = tonumber(clock) - remaining_ms
    busy_since = tonumber(stored_busy_since)
    pause_until = tonumber(stored_pause_until)
    -- A damaged time in the future would prevent all pauses, or never end one.
    if busy_since == 0 or busy_since > now then busy_since = nil end
    if pause_until > now + LIFE_MS then pause_until = 0 end
    read_entries(stored)
  end
end

-- Writes the queue and returns the reply. With pcall, a full server loses the order, but no lock.
local function save()
  -- The key contains something else, which can be a lock with this name.
  if stored and not clock then return nil end
  if #entries == 0 and not busy_since then return redis.pcall('DEL', queue_key) end
  local lines = {string.format('2 %.0f %.0f %.0f', now + LIFE_MS, busy_since or 0, pause_until)}
  for index = 1, math.min(#entries, MOST_ENTRIES) do
    local entry = entries[index]
    -- Stored entries keep their lines, because formatting a number takes long.
    lines[index + 1] = entry.line or string.format('%.0f %.0f %.0f %.0f %.0f %s',
      entry.since, entry.valid_until, entry.offer_ms, entry.first_place, entry.last_place, entry.token)
  end
  return redis.pcall('SET', queue_key, table.concat(lines, '\n'), 'PX', LIFE_MS)
end

-- Returns the oldest entry that accepts this place, and its index.
local function oldest_for(place)
  for index, entry in ipairs(entries) do
    if entry.first_place <= place and place <= entry.last_place then return entry, index end
  end
end

-- Gives a key to an entry, for just as long as its process needs to claim it. The condition, NX or
-- XX, is for servers that run other commands during a script.
local function offer(key, index, condition)
  local entry = table.remove(entries, index)
  redis.call('SET', key, entry.token, condition, 'PX', entry.offer_ms)
end
