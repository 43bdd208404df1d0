-- Keeps a consumer and its entries alive, and claims entries of stopped and dead consumers.
-- KEYS: stream. ARGV: group, consumer, claim_idle in ms, most entries to claim from dead consumers.
-- Returns {ids claimed from dead consumers, names of live consumers}.
local stream, group, me = KEYS[1], ARGV[1], ARGV[2]
local claim_idle, limit = tonumber(ARGV[3]), tonumber(ARGV[4])

local function claim(idle, count, ...)
  local ids = {}
  for i, row in ipairs(redis.call('XPENDING', stream, group, 'IDLE', idle, '-', '+', count, ...)) do
    redis.call('XCLAIM', stream, group, me, 0, row[1], 'JUSTID')
    ids[i] = row[1]
  end
  return ids
end

-- In Redis 7.0 an empty read resets the consumer's idle time only if it reads history.
redis.call('XREADGROUP', 'GROUP', group, me, 'STREAMS', stream, '18446744073709551615-0')
claim(math.floor(claim_idle / 4), ALL, me)
claim(0, ALL, RELEASED)
local claimed = limit > 0 and claim(claim_idle, limit) or {}
local live = {}
for _, consumer in ipairs(xinfo('CONSUMERS', stream, group)) do
  if consumer.pending == 0 and (consumer.name == RELEASED or consumer.idle > claim_idle) then
    redis.call('XGROUP', 'DELCONSUMER', stream, group, consumer.name)
  elseif consumer.idle <= math.min(claim_idle, 5000) then
    live[#live + 1] = consumer.name
  end
end
return {claimed, live}
