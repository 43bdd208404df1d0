#!lua flags=allow-oom
-- Read the channels that have changed since the last call.
-- KEYS: change log, checkpoints. ARGV: seed, the last call's store id, time and entry ID, max entries.
-- Returns {store id, time, entry ID, channels, number of entries}.
-- If the log cannot tell, or with a maximum of 0, it skips to the end and omits the last two.

local store = redis.call('HMGET', KEYS[2], ':store')[1] or start_store(KEYS[2])
local now, last_id, limit = read_clock(), ARGV[4], tonumber(ARGV[5])
local elapsed = now - tonumber(ARGV[3])
if limit > 0 and store == ARGV[2] and elapsed >= 0 and elapsed < CHANGE_LOG_MS then
  local entries, names = redis.call('XRANGE', KEYS[1], '(' .. last_id, '+', 'COUNT', ARGV[5]), {}
  for i, entry in ipairs(entries) do
    last_id, names[i] = entry[1], entry[2][2]
  end
  -- After a full page, unread entries can be as old as the last call, and expire as soon.
  local read_until = #entries < limit and now or ARGV[3]
  return {store, read_until, last_id, table.concat(names, ' '), #entries}
end
local newest = redis.call('XREVRANGE', KEYS[1], '+', '-', 'COUNT', '1')[1]
return {store, now, newest and newest[1] or '0-0'}
