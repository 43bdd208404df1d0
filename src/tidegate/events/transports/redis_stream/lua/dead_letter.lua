-- Copies a pending entry to the dead letters, publishes a notification and acknowledges the entry.
-- KEYS: stream, dead letters, registry, [notification stream, stopped].
-- ARGV: group, id, metadata, [notification key, notification frame, max_len].
local stream, group, id = KEYS[1], ARGV[1], ARGV[2]
if not redis.call('XPENDING', stream, group, id, id, 1)[1] then return end
local fields = read_fields(stream, id) or {'frame', ''}
if #fields > 1000 then fields = {'frame', table.concat(fields, '\n')} end -- unpack() has a limit
if KEYS[4] then
  -- Scripts do not roll back, so raise any WRONGTYPE before the first write.
  redis.call('XLEN', KEYS[2])
  redis.call('SADD', KEYS[3], KEYS[4])
  add_groups(KEYS[5], KEYS[4])
  add(KEYS[4], 'frame', ARGV[5], 'key', ARGV[4])
  trim(KEYS[4], tonumber(ARGV[6]))
end
redis.call('XADD', KEYS[2], '*', 'letter', ARGV[3], unpack(fields))
redis.call('XACK', stream, group, id)
