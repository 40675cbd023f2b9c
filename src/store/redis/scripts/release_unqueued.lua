-- Frees the lock if it is ours, or gives it to the oldest waiter. A token that has an entry leaves
-- the queue. KEYS: lock, queue. ARGV: call, token; then see release_queued.lua.
-- Usually there is no queue, so this part comes before its functions are made.
local holder, successor = read(KEYS[1]), ARGV[6]
if holder == ARGV[2] and not successor and not redis.pcall('GET', KEYS[2]) then
  redis.call('DEL', KEYS[1])
  return call
end
