-- The first file of every script. A script is several files joined together, so a file inherits the
-- locals of the files before it. The `script!` list in ../commands.rs shows the files of each
-- script.
--
-- ARGV[1]       the nonce: a random number that identifies this command
-- ARGV[2]       our token: the value that the lock's key has while the caller holds it
-- Provides      nonce, token, read, is_refused, REPORTED_BYTES
--
-- The scripts run on Lua 5.1 (Redis) and 5.4 (Dragonfly, Garnet), which compares no text with a
-- number. So a script converts each argument that it calculates with. A ttl is only passed on, and
-- stays text.

-- Each answer repeats this number, so that the client notices a reply to another command.
local nonce = tonumber(ARGV[1])
local token = ARGV[2]

-- One byte more than the longest token, which is enough to show that a value is no token.
local REPORTED_BYTES = 129

-- Returns the value of a lock, or false if the lock is free.
local function read(key)
  local value = redis.pcall('GET', key)
  if type(value) ~= 'table' then return value end
  -- A key of another type that expires is another program's lock, without a token.
  if string.find(value.err or '', 'WRONGTYPE', 1, true) and redis.call('PTTL', key) >= 0 then return '' end
  -- Waiting does not help with other failures, so the command is repeated to raise its error.
  return redis.call('GET', key)
end

-- Whether a write has failed for another reason than a full server.
local function is_refused(reply)
  local message = type(reply) == 'table' and reply.err
  return message and not string.find(message, 'OOM', 1, true) and not string.find(message, '[Oo]ut of memory')
end
