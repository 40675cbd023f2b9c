-- The queue of a key is one string in the last of KEYS:
--
--   2 <clock> <busy since> <pause until>
--   <waiting since> <valid until> <ms of an offer> <first place> <last place> <token>
--   ...
--
-- 2 is the format. There is one entry for each waiting process, oldest first. Times are ms on the
-- queue's own clock: the stored one minus PTTL. So TIME is not needed, and clients send only durations.
-- Whatever is stored here, it can only make an offer or a pause, and both are bounded.
local QUEUE, LIFE, MOST, LONGEST = KEYS[#KEYS], 1000, 64, 2000
local text = redis.pcall('GET', QUEUE)
local now, busy, pause, entries = LIFE, 0, 0, {}
-- When the token has begun to wait, if it had an entry.
local earlier
local clock, since, ends = string.match(type(text) == 'string' and text or '', '^2 (%d+) (%d+) (%d+)')
if clock and #text <= MOST * 256 then
  local left = redis.call('PTTL', QUEUE)
  if #clock < 14 and left >= 0 and left <= LIFE and tonumber(clock) > LIFE then
    now, busy, pause = clock - left, tonumber(since), tonumber(ends)
    if busy > now then busy = 0 end
    if pause > now + LIFE then pause = 0 end
    for since, ends, offer, first, last, token in string.gmatch(text, '\n(%-?%d+) (%d+) (%d+) (%d+) (%d+) (%S+)') do
      local entry = {tonumber(since), tonumber(ends), tonumber(offer), tonumber(first), tonumber(last), token}
      local is_valid = #since < 15 and #first < 4 and #last < 4 and #token <= 128
        and entry[2] > now and entry[2] <= now + LIFE and entry[3] > 0 and entry[3] <= LONGEST
      if is_valid and token == ARGV[2] then
        earlier = entry[1]
      elseif is_valid then
        entries[#entries + 1] = entry
      end
    end
  end
end
-- Returns the reply to its write, or nil if the key contains something else, which can be a lock.
-- With pcall, a full server loses the order, but no lock.
local function save()
  if text and not clock then return nil end
  if #entries == 0 and busy == 0 then return redis.pcall('DEL', QUEUE) end
  local lines = {string.format('2 %.0f %.0f %.0f', now + LIFE, busy, pause)}
  for index = 1, math.min(#entries, MOST) do
    lines[index + 1] = string.format('%.0f %.0f %.0f %.0f %.0f %s', unpack(entries[index]))
  end
  return redis.pcall('SET', QUEUE, table.concat(lines, '\n'), 'PX', LIFE)
end
-- The index of the oldest entry that accepts this place.
local function oldest(place)
  for index, entry in ipairs(entries) do
    if entry[4] <= place and place <= entry[5] then return index end
  end
end
-- Gives a key to an entry, for just as long as its process needs to claim it.
local function offer(key, index, condition)
  local entry = table.remove(entries, index)
  redis.call('SET', key, entry[6], condition, 'PX', entry[3])
end
