-- Releases a consumer's entries and deletes it. KEYS: stream. ARGV: group, consumer, ids to acknowledge.
local stream, group, me = KEYS[1], ARGV[1], ARGV[2]
ack(stream, group, ARGV[3])
for _, row in ipairs(redis.call('XPENDING', stream, group, '-', '+', ALL, me)) do
  redis.call('XCLAIM', stream, group, RELEASED, 0, row[1], 'JUSTID')
end
redis.call('XGROUP', 'DELCONSUMER', stream, group, me)
