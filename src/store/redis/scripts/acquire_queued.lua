-- As acquire_place.lua, in order of arrival. KEYS: places, queue. ARGV: call, token, ttl, number of
-- the first place, ms waited, ms left to wait, ms of an offer, further ms of it for each position.
-- A refusal also has the position in the queue, or 0 if the token has no entry.
local token, first, free, soonest, value = ARGV[2], tonumber(ARGV[4]), {}, 0, nil
local last = first + #KEYS - 2
for number = 1, #KEYS - 1 do
  local holder = read(KEYS[number])
  if holder == token then
    -- Claims an offer, or repeats an attempt.
    redis.call('PEXPIRE', KEYS[number], ARGV[3])
    if earlier then save() end
    return {call, number}
  elseif not holder then
    free[#free + 1] = number
  elseif #free == 0 then
    local left = redis.call('PTTL', KEYS[number])
    if not value or left >= 0 and (soonest < 0 or left < soonest) then soonest, value = left, holder end
  end
end

local since, left = math.min(now - ARGV[5], earlier or now), tonumber(ARGV[6])
local own, at = {since, now + math.min(left, LIFE), 0, first, last, token}, 1
while entries[at] and entries[at][1] <= since do at = at + 1 end
table.insert(entries, at, own)

local taken
if free[1] and now < pause then
  soonest, value = pause - now, ''
elseif free[1] then
  busy = 0
  for _, number in ipairs(free) do
    local index = oldest(first + number - 1)
    if not index then break end
    if entries[index] ~= own then
      soonest, value = entries[index][3], entries[index][6]
      offer(KEYS[number], index, 'NX')
    -- NX, as in acquire.lua.
    elseif redis.call('SET', KEYS[number], token, 'NX', 'PX', ARGV[3]) then
      taken = number
      table.remove(entries, index)
    end
  end
end
if taken then
  if text then save() end
  return {call, taken}
end

local position = 1
for index, entry in ipairs(entries) do
  if entry == own then
    own[3] = math.min(ARGV[7] + math.min(ARGV[8] * position, 250), LONGEST)
    if left == 0 or index > MOST then position = 0 end
    if left == 0 then table.remove(entries, index) end
    break
  elseif entry[4] <= last and first <= entry[5] then
    position = position + 1
  end
end
local written = save()
if not written or type(written) == 'table' and written.err then position = 0 end
-- As in not_ours.lua.
if not written and #free == 0 then written = redis.pcall('SET', KEYS[1], '', 'NX', 'PX', 1) end
if is_refused(written) then return written end
return {call, 0, soonest, string.sub(value or '', 1, 129), position}
