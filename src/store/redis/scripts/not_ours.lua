-- The last file of the scripts that act only on our own lock. Reports why the lock is not ours.
--
-- After a failover, this server may be the old master, whose data is outdated. If it has become a
-- replica, or has too few replicas, it refuses every write. To detect that, scripts attempt a write
-- before they reply, even if there is nothing to change. The exceptions are holder.lua, and
-- look.lua after a notification. An out-of-memory error is ignored: a full master still knows the
-- holder.
--
-- KEYS, ARGV    not read here
-- Reply         {nonce, 0} if the lock is free
--               {nonce, -1} if another token holds it
--               nonce if it is ours (only after look.lua)
--               an error if the server refuses writes
-- Inherits      nonce, token, is_refused (begin.lua)
--               lock, holder (the file that follows begin.lua)

local written
if holder then
  written = redis.pcall('SET', lock, '', 'NX', 'PX', 1)
else
  written = redis.pcall('DEL', lock)
end
if is_refused(written) then return written end
-- Only look.lua gets here with our own lock.
if holder == token then return nonce end
return {nonce, holder and -1 or 0}
