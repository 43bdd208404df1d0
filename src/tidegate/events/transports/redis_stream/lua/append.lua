-- Appends events in order, stopping at the first error, and trims the streams.
-- KEYS: registry, streams. ARGV: max_len, then (index in KEYS, key, frame) for each event.
-- Returns {events appended, error, trim result for each stream}.
local count, failure, trimmed = 0, false, {}
for i = 2, #ARGV, 3 do
  local reply = redis.pcall('XADD', KEYS[tonumber(ARGV[i])], '*', 'frame', ARGV[i + 2], 'key', ARGV[i + 1])
  if type(reply) == 'table' then
    failure = reply.err
    break
  end
  count = count + 1
end
for i = 2, #KEYS do
  trimmed[i - 1] = false
  if redis.call('TYPE', KEYS[i]).ok == 'stream' then
    trimmed[i - 1] = trim(KEYS[i], tonumber(ARGV[1]))
    if count > 0 then redis.call('SADD', KEYS[1], KEYS[i]) end
  end
end
return {count, failure, trimmed}
