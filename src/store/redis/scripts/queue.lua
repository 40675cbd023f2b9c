-- Reads a lock's queue of waiting processes, and defines the functions that change it.
--
-- KEYS[#KEYS]   the queue
-- ARGV          not read here
-- Reply         none: the script continues in acquire_queued.lua or release_queued.lua
-- Inherits      token, REPORTED_BYTES (begin.lua)
-- Provides      queue (its state, and the functions save, oldest_for and offer),
--                 LIFE_MS, LONGEST_OFFER_MS
--
-- The queue is stored as one string:
--
--   2 <clock> <busy since, or 0> <pause until>
--   <waiting since> <valid until> <ms of an offer> <first place> <last place> <token>
--   ...
--
-- 2 is the format. There is one entry for each waiting process, oldest first. Times are ms on the
-- queue's own clock, which is the stored <clock> minus the key's PTTL. The scripts therefore need no
-- TIME command, and clients send only durations. A damaged queue can only cause a wrong offer or
-- pause, and both end within seconds.
local queue_key = KEYS[#KEYS]

-- The queue and each entry expire after this time. A waiter renews its entry after a third of it.
local LIFE_MS = 1000
-- A longer queue would block the server for too long. Additional processes wait without an entry.
local MOST_ENTRIES = 64
-- No script writes a longer line or text, so anything longer is damaged. LONGEST_TEXT has room for
-- the header and MOST_ENTRIES lines.
local LONGEST_LINE = 200
local LONGEST_TEXT = MOST_ENTRIES * 256
-- Limits how long an offer to a dead waiter, or to a damaged entry, blocks the other waiters.
local LONGEST_OFFER_MS = 2000
-- A float represents a time of up to 13 digits exactly, even after an addition.
local TIME_DIGITS = 13
-- A semaphore has at most 255 places.
local PLACE_DIGITS = 3
local LONGEST_TOKEN = REPORTED_BYTES - 1

-- GET returns false if there is no queue, and an error if the key has another type.
local stored = redis.pcall('GET', queue_key)

-- The state of an empty queue. The code below fills it from `stored`.
local queue = {
  key_exists = stored and true or false,
  -- The time on the queue's clock. A new clock starts above 0, because a stored 0 means "not busy".
  now = LIFE_MS,
  -- Since when the lock has passed from waiter to waiter without being free, or nil.
  busy_since = nil,
  -- Until this time, waiters leave a free lock to clients that do not use the queue.
  pause_until = 0,
  -- The valid entries of other tokens, oldest first.
  entries = {},
  -- The stored entry of our token, or nil. `save` writes only `entries`, and so removes this entry.
  previous_entry = nil,
}

local function read_entries(text)
  local now, entries = queue.now, queue.entries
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
    -- A process that died stops renewing its entry, and must not get an offer.
    local is_alive = entry.valid_until > now
    -- Another program may have changed the key, so check each field. `since` can have a minus sign.
    local is_sound = #since <= TIME_DIGITS + 1 and entry.valid_until <= now + LIFE_MS
      and entry.offer_ms > 0 and entry.offer_ms <= LONGEST_OFFER_MS
      and #first_place <= PLACE_DIGITS and #last_place <= PLACE_DIGITS and #owner <= LONGEST_TOKEN
      and #line <= LONGEST_LINE
    if is_alive and is_sound then
      if owner == token then
        queue.previous_entry = entry
      else
        entries[#entries + 1] = entry
      end
    end
  end
end

local clock, stored_busy_since, stored_pause_until =
  string.match(type(stored) == 'string' and stored or '', '^2 (%d+) (%d+) (%d+)')
-- A queue with a length, a clock or an expiry that no script writes is damaged, and counts as empty.
if clock and #stored <= LONGEST_TEXT then
  local remaining_ms = redis.call('PTTL', queue_key)
  if #clock <= TIME_DIGITS and tonumber(clock) > LIFE_MS and remaining_ms >= 0 and remaining_ms <= LIFE_MS then
    queue.now = tonumber(clock) - remaining_ms
    queue.busy_since = tonumber(stored_busy_since)
    queue.pause_until = tonumber(stored_pause_until)
    -- A damaged time in the future would prevent all pauses, or never end one.
    if queue.busy_since == 0 or queue.busy_since > queue.now then queue.busy_since = nil end
    if queue.pause_until > queue.now + LIFE_MS then queue.pause_until = 0 end
    read_entries(stored)
  end
end

-- Writes the queue, and returns the reply, or nil if no command was sent. Errors are returned instead
-- of raised, so a server that is out of memory loses the order of waiters, but still releases locks.
function queue.save()
  -- Do not overwrite a value that is not a queue: a lock may have the same key.
  if stored and not clock then return nil end
  if #queue.entries == 0 and not queue.busy_since then return redis.pcall('DEL', queue_key) end
  local lines = {string.format('2 %.0f %.0f %.0f',
    queue.now + LIFE_MS, queue.busy_since or 0, queue.pause_until)}
  for index = 1, math.min(#queue.entries, MOST_ENTRIES) do
    local entry = queue.entries[index]
    -- Stored entries keep their lines, because formatting numbers is slow.
    lines[index + 1] = entry.line or string.format('%.0f %.0f %.0f %.0f %.0f %s',
      entry.since, entry.valid_until, entry.offer_ms, entry.first_place, entry.last_place, entry.token)
  end
  return redis.pcall('SET', queue_key, table.concat(lines, '\n'), 'PX', LIFE_MS)
end

-- Returns the oldest entry that accepts this place, and its index.
function queue.oldest_for(place)
  for index, entry in ipairs(queue.entries) do
    if entry.first_place <= place and place <= entry.last_place then return entry, index end
  end
end

-- Removes an entry, and stores its token in `key` for as long as its process needs to claim the lock.
-- The condition, NX or XX, is for servers that run other clients' commands during a script.
function queue.offer(key, index, condition)
  local entry = table.remove(queue.entries, index)
  redis.call('SET', key, entry.token, condition, 'PX', entry.offer_ms)
end
