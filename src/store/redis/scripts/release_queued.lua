-- ARGV from 3: number of the place, ms of a pause, ms without a free moment after which a pause is
-- due; for a hand-over also the next token, its ttl, and the ms that it has waited.
-- Answers as release.lua, or 2 if the queue decides who is next, and the next token is not.
if successor and holder == successor then
  -- Sent twice, it succeeds twice.
  redis.call('PEXPIRE', KEYS[1], ARGV[7])
  return call
end
if holder == ARGV[2] then
  -- First, because a full server refuses SET only as the first write of a script. Not DEL, after
  -- which a server refuses to write the key while its slot moves.
  redis.call('PEXPIRE', KEYS[1], LIFE)
  local index, answer = oldest(tonumber(ARGV[3] or 1)), {call, 2}
  if index and busy == 0 and now >= pause then busy = now end
  if index and (now < pause or now - busy >= tonumber(ARGV[5] or 500)) then
    -- The key stays free for rivals that have no entry. Another place may have begun the pause.
    if now >= pause then busy, pause = 0, now + math.min(ARGV[4] or 5, LIFE) end
    redis.call('DEL', KEYS[1])
  elseif successor and (not index or now - ARGV[8] <= entries[index][1]) then
    redis.call('SET', KEYS[1], successor, 'XX', 'PX', ARGV[7])
    if not index then return call end
    answer = call
  elseif index then
    offer(KEYS[1], index, 'XX')
  else
    busy, answer = 0, call
    redis.call('DEL', KEYS[1])
  end
  save()
  return answer
end
if earlier then save() end
