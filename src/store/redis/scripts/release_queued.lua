-- The main part of the queued release. If the lock is ours, offers it to the oldest waiter, hands
-- it over to the next token, or frees it. If the lock is not ours, removes our token from the
-- queue.
--
-- KEYS[1]       the lock
-- KEYS[2]       the queue
-- ARGV[1], [2]  the nonce and our token
-- ARGV[3]       the number of the place in KEYS[1] (default 1)
-- ARGV[4]       how many ms a pause leaves the lock free for clients outside the queue (default 5)
-- ARGV[5]       after how many ms of continuous use a pause is due (default 500)
-- ARGV[6]       only for a handover within the process: the next token
-- ARGV[7], [8]  only for a handover: the next token's TTL, and how long it has waited, both in ms
-- Reply         nonce if the lock was handed over, or was freed and no process waits for it
--               {nonce, 2} if the lock was offered to a waiter, or was freed for a pause
--               Otherwise the script continues in not_ours.lua.
-- Inherits      nonce, token (begin.lua)
--               lock, holder, next_token (release_queued_fast_path.lua)
--               queue, LIFE_MS (queue.lua)

-- The client omits arguments that have these default values (`release_args`).
local place = tonumber(ARGV[3] or 1)
local pause_ms = tonumber(ARGV[4] or 5)
-- A pause is due when the lock has not been free for this time.
local pause_after_ms = tonumber(ARGV[5] or 500)
local next_ttl = ARGV[7]
local next_waited_ms = next_token and tonumber(ARGV[8])

local PASSED_ON = 2

if next_token and holder == next_token then
  -- The client repeated the handover, because the first reply was lost.
  redis.call('PEXPIRE', lock, next_ttl)
  return nonce
end
if holder == token then
  -- A server that is out of memory refuses SET only as a script's first write, so PEXPIRE comes
  -- first. DEL would not do: a cluster node refuses to recreate a key whose slot is migrating.
  redis.call('PEXPIRE', lock, LIFE_MS)
  local waiter, index = queue.oldest_for(place)
  -- The release of another place may have begun a pause.
  local is_paused = queue.now < queue.pause_until
  if waiter and not is_paused then queue.busy_since = queue.busy_since or queue.now end

  local answer = {nonce, PASSED_ON}
  if waiter and is_paused then
    redis.call('DEL', lock)
  elseif waiter and queue.now - queue.busy_since >= pause_after_ms then
    -- Leave the lock free for a moment. Clients that do not use the queue would never get a lock
    -- that always passes directly to the next waiter.
    queue.busy_since = nil
    queue.pause_until = queue.now + math.min(pause_ms, LIFE_MS)
    redis.call('DEL', lock)
  elseif next_token and (not waiter or queue.now - next_waited_ms <= waiter.since) then
    redis.call('SET', lock, next_token, 'XX', 'PX', next_ttl)
    if not waiter then return nonce end
    answer = nonce
  elseif waiter then
    queue.offer(lock, index, 'XX')
  else
    queue.busy_since = nil
    redis.call('DEL', lock)
    answer = nonce
  end
  queue.save()
  return answer
end
-- The caller is a cancelled waiter. Remove its entry, or the lock would be offered to that entry, and
-- the next waiter would have to wait until the offer expires.
if queue.previous_entry then queue.save() end
