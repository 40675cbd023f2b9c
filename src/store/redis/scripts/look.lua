-- Finds out whether the lock is ours, and changes nothing. Answers as release.lua.
local lock = KEYS[1]

local holder = read(lock)
-- Dragonfly reports even a `SET NX` that fails as a change of the key. If the look after a report
-- ended with that write, each look would cause the next one. A server that reports changes of the
-- key is not outdated, so the write is not needed then.
local is_after_report = ARGV[3]
if is_after_report and holder == token then return call end
if is_after_report and holder then return {call, -1} end
