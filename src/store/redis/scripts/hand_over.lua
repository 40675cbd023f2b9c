-- Passes our lock to the next token, without freeing it in between.
--
-- KEYS[1]       the lock
-- ARGV[1], [2]  the nonce and our token
-- ARGV[3], [4]  the next token, and its TTL in ms
-- Reply         nonce if the next token now holds the lock
--               Otherwise the script continues in not_ours.lua.
-- Inherits      nonce, token, read (begin.lua)
-- Provides      lock, holder

local lock = KEYS[1]
local next_token = ARGV[3]
local next_ttl = ARGV[4]

local holder = read(lock)
-- The next token has the lock already if the hand-over is repeated, because its answer was lost.
if holder == token or holder == next_token then
  -- A full server refuses SET only as the first write of a script, so another write comes first.
  redis.call('PEXPIRE', lock, next_ttl)
  redis.call('SET', lock, next_token, 'PX', next_ttl)
  return nonce
end
