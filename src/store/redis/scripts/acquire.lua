-- Acquires the lock if it is free. If it is already ours, resets its TTL.
--
-- KEYS[1]       the lock
-- ARGV[1], [2]  the nonce and our token
-- ARGV[3]       the TTL in ms
-- Reply         {nonce, 1} if the lock is now ours
--               {nonce, 0, remaining ms (-1: no expiry), the holder's value} if it is held
--               an error if the server refuses writes (see not_ours.lua)
-- Inherits      nonce, token, read, is_refused, REPORTED_BYTES (begin.lua)

local lock = KEYS[1]
local ttl = ARGV[3]

local holder = read(lock)
if not holder then
  if redis.call('SET', lock, token, 'NX', 'PX', ttl) then return {nonce, 1} end
  -- Some servers run other commands during a script, and one of them has taken the lock.
  return {nonce, 0, 0, ''}
end
if holder == token then
  -- The answer to an earlier attempt was lost.
  redis.call('PEXPIRE', lock, ttl)
  return {nonce, 1}
end
-- An old master may name an outdated holder. This write changes nothing, but fails there.
local written = redis.pcall('SET', lock, '', 'NX', 'PX', 1)
if is_refused(written) then return written end
return {nonce, 0, redis.call('PTTL', lock), string.sub(holder, 1, REPORTED_BYTES)}
