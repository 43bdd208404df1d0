-- Keeps a consumer and its entries alive, and claims entries of stopped and dead consumers.
-- KEYS: streams. ARGV: group, consumer, claim_idle in ms, most entries to claim from dead consumers,
-- 1 to list the live consumers, then for each stream the last id if the consumer has read it all, or ''.
-- Returns for each stream an error message, or the fields of `Heartbeat` in reader.py.
local name, me = ARGV[1], ARGV[2]
local claim_idle, limit, lists_live = tonumber(ARGV[3]), tonumber(ARGV[4]), ARGV[5] == '1'
local TAG = '%-(' .. string.rep('%x', 8) .. ')' .. string.rep('%x', 24) .. '$'

-- Whether it is a Tidegate consumer that may have another claim_idle, and so other intervals.
local function has_other_tag(consumer)
  local tag = string.match(consumer.name, TAG)
  return tag and tag ~= string.match(me, TAG)
end

local function is_silent(consumer, ms)
  return consumer.idle > ms and (consumer.idle > MIN_SILENCE or not has_other_tag(consumer))
end

local function claim(stream, owner, idle, count, ids)
  local rows = redis.call('XPENDING', stream, name, 'IDLE', idle, '-', '+', count, owner)
  for _, row in ipairs(rows) do
    redis.call('XCLAIM', stream, name, me, 0, row[1], 'JUSTID')
    ids[#ids + 1] = row[1]
  end
  return #rows
end

-- Returns how many of a consumer's pending entries are this consumer's afterwards.
local function take(stream, consumer, reclaimed)
  if consumer.name == me then
    -- Renew at least every second, so that an entry never looks idle under a shorter claim_idle.
    claim(stream, me, math.min(math.floor(claim_idle / 4), 1000), ALL, {})
    return consumer.pending
  end
  if consumer.name == RELEASED then return claim(stream, RELEASED, 0, ALL, {}) end
  if limit == 0 then return 0 end
  -- A live owner with a longer claim_idle may renew its entries rarely, so it must be silent too.
  if has_other_tag(consumer) and not is_silent(consumer, claim_idle) then return 0 end
  local count = claim(stream, consumer.name, claim_idle, limit, reclaimed)
  limit = limit - count
  return count
end

local function beat(stream, tail)
  -- In Redis 7.0 an empty read resets the consumer's idle time only if it reads history.
  redis.call('XREADGROUP', 'GROUP', name, me, 'STREAMS', stream, '18446744073709551615-0')
  local owned, reclaimed, live = 0, {}, {}
  for _, consumer in ipairs(xinfo('CONSUMERS', stream, name)) do
    local taken = consumer.pending > 0 and take(stream, consumer, reclaimed) or 0
    local is_gone = consumer.name == RELEASED or is_silent(consumer, claim_idle)
    owned = owned + taken
    if is_gone and taken == consumer.pending then
      redis.call('XGROUP', 'DELCONSUMER', stream, name, consumer.name)
    elseif lists_live and not is_silent(consumer, math.min(claim_idle, 5000)) then
      live[#live + 1] = consumer.name
    end
  end
  for _, group in ipairs(xinfo('GROUPS', stream)) do
    if group.name == name then
      local last = group['last-delivered-id']
      local oldest = group.pending > 0 and redis.call('XPENDING', stream, name)[2]
      local has_moved = tail ~= '' and (tail ~= last or #redis.call('XRANGE', stream, '(' .. last, '+', 'COUNT', 1) > 0)
      return {owned, reclaimed, live, oldest, last, has_moved}
    end
  end
end

local results = {}
for i, stream in ipairs(KEYS) do
  local ok, result = pcall(beat, stream, ARGV[i + 5])
  results[i] = not ok and type(result) == 'table' and result.err or result
end
return results
