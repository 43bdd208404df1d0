#!lua
-- Append a batch. A run is a sequence of events with the same channel and policy.
-- KEYS: for each run its metadata, its stream, and the idempotency keys of its events.
-- ARGV: seed, runs as JSON, then attributes and payload of each event.
-- Returns for each event "<outcome> <epoch> <id> <prev>[ duplicate]" or an error.
--
-- An ordered batch has one more key, the checkpoints, and one more argument, the JSON array
-- [source, store id, expected value, new value], or [] to compare nothing. It returns nil if the
-- checkpoint differs, and nil for each event that follows a failed one of its channel.

local ordered = #ARGV % 2 == 1 and cjson.decode(ARGV[#ARGV])
local source, store, expected, value = unpack(ordered or {})
if source then
  local row = redis.call('HMGET', KEYS[#KEYS], ':store', source)
  if row[1] ~= store or (row[2] or '') ~= expected then
    return false
  end
end

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local results, next_key = {}, 1

local function as_error(problem)
  return type(problem) == 'table' and problem or {err = 'ERR ' .. problem}
end

local function open(meta_key, stream_key)
  local meta = load_meta(meta_key, stream_key)
  repair_head(meta, meta_key, stream_key)
  meta.number = parse_id(meta.head == '' and meta.since or meta.head)
  meta.message = {FORMAT, meta.epoch, meta.head}
  return meta
end

local function append(meta, stream_key, policy, random, version, idempotency_key)
  local first = idempotency_key and redis.call('GET', idempotency_key)
  if first then
    return first .. ' duplicate'
  end
  local outcome = 'suppressed '
  if not (version and meta.version and tonumber(version) <= tonumber(meta.version)) then
    local attributes, payload = ARGV[2 * #results + 3], ARGV[2 * #results + 4]
    meta.number = math.max(now, meta.number + 1)
    local id = string.format('%d-%d', meta.number, random)
    if policy.size ~= '0' then
      redis.call(
        'XADD', stream_key, id, 'prev', meta.head, 'attributes', attributes, 'payload', payload)
    end
    meta.prev, meta.head, meta.version = meta.head, id, version or meta.version
    local message, length = meta.message, #meta.message
    message[length + 1], message[length + 2], message[length + 3] = id, attributes, payload
    outcome = 'stored '
  end
  local result = outcome .. meta.epoch .. ' ' .. meta.head .. ' ' .. meta.prev
  if idempotency_key then
    redis.call('SET', idempotency_key, result, 'PX', policy.idempotency_ttl)
  end
  return result
end

local function commit(meta, meta_key, stream_key, policy, topic)
  if #meta.message == 3 then
    return keep_alive(meta, meta_key)
  end
  local keep = (meta.version or meta.snapshot_id) and policy.keep_state or policy.keep
  redis.call('HSET', meta_key, 'head', meta.head, 'prev', meta.prev, 'keep', keep)
  if meta.version then
    redis.call('HSET', meta_key, 'version', meta.version)
  end
  redis.call('PEXPIRE', meta_key, keep)
  redis.call('XTRIM', stream_key, 'MAXLEN', policy.size)
  redis.call('PEXPIRE', stream_key, policy.ttl)
  redis.call('SPUBLISH', topic, table.concat(meta.message, '\n'))
end

local policies, failed = {}, {}
for _, run in ipairs(cjson.decode(ARGV[2])) do
  local topic, policy, events = run[1], policies[run[2]] or cjson.decode(run[2]), run[3]
  policies[run[2]] = policy
  local meta_key, stream_key = KEYS[next_key], KEYS[next_key + 1]
  next_key = next_key + 2
  local opened, meta = pcall(open, meta_key, stream_key)
  for _, event in ipairs(events) do
    local idempotency_key = event[3] and KEYS[next_key]
    if idempotency_key then
      next_key = next_key + 1
    end
    local ok, result = opened, meta
    if ordered and failed[topic] then
      ok, result = true, false
    elseif opened then
      ok, result = pcall(append, meta, stream_key, policy, event[1], event[2], idempotency_key)
    end
    if not ok then
      failed[topic], result = true, as_error(result)
    end
    results[#results + 1] = result
  end
  if opened then
    commit(meta, meta_key, stream_key, policy, topic)
  end
end
if source and not next(failed) then
  redis.call('HSET', KEYS[#KEYS], source, value)
end
return results
