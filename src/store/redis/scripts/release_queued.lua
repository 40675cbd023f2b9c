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
--               now, busy_since, pause_until, previous_entry, save, oldest_for, offer,
--                 LIFE_MS (queue.lua)

-- The client leaves out arguments that have these usual values (`release_args`).
local place = tonumber(ARGV[3] or 1)
local pause_ms = tonumber(ARGV[4] or 5)
-- A pause is due when the lock has not been free for this time.
local pause_after_ms = tonumber(ARGV[5] or 500)
local next_ttl = ARGV[7]
local next_waited_ms = next_token and tonumber(ARGV[8])

local PASSED_ON = 2

if next_token and holder == next_token then
  -- The hand-over is repeated, because its answer was lost.
  redis.call('PEXPIRE', lock, next_ttl)
  return nonce
end
if holder == token then
  -- A full server refuses SET only as the first write of a script, so another write comes first.
  -- After DEL, a server would refuse to write the key while its slot moves.
  redis.call('PEXPIRE', lock, LIFE_MS)
  local waiter, index = oldest_for(place)
  -- The release of another place may have begun a pause.
  local is_paused = now < pause_until
  if waiter and not is_paused then busy_since = busy_since or now end

  local answer = {nonce, PASSED_ON}
  if waiter and is_paused then
    redis.call('DEL', lock)
  elseif waiter and now - busy_since >= pause_after_ms then
    -- Rivals that have no entry would never get a lock that is always offered, so it stays free.
    busy_since = nil
    pause_until = now + math.min(pause_ms, LIFE_MS)
    redis.call('DEL', lock)
  elseif next_token and (not waiter or now - next_waited_ms <= waiter.since) then
    redis.call('SET', lock, next_token, 'XX', 'PX', next_ttl)
    if not waiter then return nonce end
    answer = nonce
  elseif waiter then
    offer(lock, index, 'XX')
  else
    busy_since = nil
    redis.call('DEL', lock)
    answer = nonce
  end
  save()
  return answer
end
-- A waiter was cancelled. Without its entry, the next one need not wait for an offer to expire.
if previous_entry then save() end
