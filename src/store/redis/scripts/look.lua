-- Checks whether the lock is ours, without changing it.
--
-- KEYS[1]       the lock
-- ARGV[1], [2]  the nonce and our token
-- ARGV[3]       present only if a key change notification caused this check
-- Reply         with ARGV[3]: nonce if the lock is ours, {nonce, -1} if another token holds it
--               Otherwise the script continues in not_ours.lua.
-- Inherits      nonce, token, read (begin.lua)
-- Provides      lock, holder

local lock = KEYS[1]

local holder = read(lock)
-- Dragonfly reports even a `SET NX` that fails as a change of the key. If the look after a report
-- ended with that write, each look would cause the next one. A server that reports changes of the
-- key is not outdated, so the write is not needed then.
local is_after_report = ARGV[3]
if is_after_report and holder == token then return nonce end
if is_after_report and holder then return {nonce, -1} end
