-- Releases a consumer's entries and deletes it.
-- KEYS: stream, stopped. ARGV: group, consumer, ids to acknowledge.
local stream, group, me = KEYS[1], ARGV[1], ARGV[2]
ack(stream, group, ARGV[3])
for _, row in ipairs(redis.call('XPENDING', stream, group, '-', '+', ALL, me)) do
  redis.call('XCLAIM', stream, group, RELEASED, 0, row[1], 'JUSTID')
end
redis.call('XGROUP', 'DELCONSUMER', stream, group, me)
for _, info in ipairs(xinfo('GROUPS', stream)) do
  if info.name == group then
    redis.call('HSET', KEYS[2], stream .. ' ' .. group, string.format('%d %s', now_ms(), info['last-delivered-id']))
  end
end
