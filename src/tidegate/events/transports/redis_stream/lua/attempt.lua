-- Stores an entry's attempts as its delivery count minus one, and when the next one is due.
-- KEYS: stream, retries. ARGV: group, consumer, ids to acknowledge, id, attempts, [delay in ms].
local stream, group, me, id = KEYS[1], ARGV[1], ARGV[2], ARGV[4]
ack(stream, group, ARGV[3])
if not redis.call('XPENDING', stream, group, id, id, 1, me)[1] then return end
redis.call('XCLAIM', stream, group, me, 0, id, 'RETRYCOUNT', ARGV[5] + 1, 'JUSTID')
local member = table.concat({stream, group, id}, ' ')
if not ARGV[6] then return redis.call('ZREM', KEYS[2], member) end
redis.call('ZADD', KEYS[2], now_ms() + ARGV[6], member)
-- Deleted entries and groups leave their members behind.
redis.call('ZREMRANGEBYSCORE', KEYS[2], '-inf', now_ms() - 86400000)
