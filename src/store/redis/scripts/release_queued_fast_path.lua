-- The first part of the queued release. Releases our lock if there is no queue and no handover.
--
-- KEYS[1]       the lock
-- KEYS[2]       the queue
-- ARGV[1], [2]  the nonce and our token
-- ARGV[6]       the next token, if any; release_queued.lua lists the other arguments
-- Reply         nonce if the lock was released
--               Otherwise the script continues in queue.lua and release_queued.lua.
-- Inherits      nonce, token, read (begin.lua)
-- Provides      lock, holder, next_token

local lock = KEYS[1]
-- The client sends this token only for a handover to another request of the same process.
local next_token = ARGV[6]

-- Most locks have no queue. Returning here saves Redis the time to run queue.lua.
local holder = read(lock)
if holder == token and not next_token and not redis.pcall('GET', KEYS[2]) then
  redis.call('DEL', lock)
  return nonce
end
