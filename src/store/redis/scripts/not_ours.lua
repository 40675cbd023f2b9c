-- The end of the scripts that change only our own lock, which define `lock` and `holder`.
-- Answers an array of the call and 0 (no holder) or -1 (another holder).
--
-- After a fail-over, this may be the old master, which keeps its connections although it is an
-- outdated replica now, or has lost its replicas. Then it refuses every write. So all scripts but
-- holder.lua and a look after a report write before they answer, even if there is nothing to change. A master that refuses the
-- write because it is full still knows the holder.
local written
if holder then
  written = redis.pcall('SET', lock, '', 'NX', 'PX', 1)
else
  written = redis.pcall('DEL', lock)
end
if is_refused(written) then return written end
-- Only look.lua gets here with our own lock.
if holder == token then return call end
return {call, holder and -1 or 0}
