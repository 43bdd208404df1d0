#!lua flags=allow-oom
-- KEYS: birth. ARGV: seed. Returns {now, birth} in milliseconds.
-- A restart or a failover can lose the latest events, so another server process is a new birth.

local now = read_clock()
local info = redis.pcall('INFO', 'server')
local run = type(info) == 'string' and string.match(info, 'run_id:(%x+)') or ''
local birth = redis.call('HMGET', KEYS[1], 'run', 'time')
if birth[1] == run then
  return {now, tonumber(birth[2])}
end
redis.call('HSET', KEYS[1], 'run', run, 'time', string.format('%d', now))
return {now, now}
