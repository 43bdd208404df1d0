-- Appends events in order, stopping at the first error, and trims the streams.
-- KEYS: registry, checkpoints, stopped, streams.
-- ARGV: max_len, source or '', store id, expected value, new value, then (index in KEYS, key, frame) for each event.
-- Returns {events appended, error, trim result for each stream}.
local source, count, failure, trimmed = ARGV[2], 0, false, {}
if source ~= '' then
  local row = redis.call('HMGET', KEYS[2], ':store', source)
  if row[1] ~= ARGV[3] or (row[2] or '') ~= ARGV[4] then return {0, 'the checkpoint has changed', {}} end
end
redis.call('SCARD', KEYS[1]) -- scripts do not roll back, so raise any WRONGTYPE now
for i = 4, #KEYS do add_groups(KEYS[3], KEYS[i]) end
for i = 6, #ARGV, 3 do
  local ok, reply = pcall(add, KEYS[tonumber(ARGV[i])], 'frame', ARGV[i + 2], 'key', ARGV[i + 1])
  if not ok then
    failure = type(reply) == 'table' and reply.err or reply
    break
  end
  count = count + 1
end
for i = 4, #KEYS do
  trimmed[i - 3] = false
  if redis.call('TYPE', KEYS[i]).ok == 'stream' then
    trimmed[i - 3] = trim(KEYS[i], tonumber(ARGV[1]))
    redis.call('SADD', KEYS[1], KEYS[i])
  end
end
if source ~= '' and not failure then redis.call('HSET', KEYS[2], source, ARGV[5]) end
return {count, failure, trimmed}
