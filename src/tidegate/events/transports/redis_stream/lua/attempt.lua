-- Stores an entry's attempts as its delivery count minus one.
-- KEYS: stream. ARGV: group, consumer, ids to acknowledge, id, attempts.
local stream, group, me, id = KEYS[1], ARGV[1], ARGV[2], ARGV[4]
ack(stream, group, ARGV[3])
if redis.call('XPENDING', stream, group, id, id, 1, me)[1] then
  redis.call('XCLAIM', stream, group, me, 0, id, 'RETRYCOUNT', ARGV[5] + 1, 'JUSTID')
end
