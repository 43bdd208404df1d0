#!lua
-- Append a batch. A run is a sequence of events with the same channel and policy.
-- KEYS: the change log; for each run its metadata, its stream, and its events' idempotency keys.
-- ARGV: seed, the plan as JSON, the channels for the change log, then attributes and payload of
-- each event. The plan is [policies, steps]. The steps are flat, because tables are slow to decode:
-- for each run its topic, policy number and length, then for each of its events the ID's random
-- part, the version or false, and whether it has an idempotency key.
-- Returns for each event "<outcome> <epoch> <id> <prev>[ duplicate]" or an error.
--
-- An ordered batch has one more key, the checkpoints, and one more argument, the JSON array
-- [source, store id, expected value, new value], or [] to compare nothing. It returns nil if the
-- checkpoint differs, and nil for each event that follows a failed one of its channel.

local KEYS, ARGV, call, tonumber = KEYS, ARGV, redis.call, tonumber
local ordered = #ARGV % 2 == 0 and cjson.decode(ARGV[#ARGV])
local source, store, expected, value = unpack(ordered or {})
if source then
  local row = call('HMGET', KEYS[#KEYS], ':store', source)
  if row[1] ~= store or (row[2] or '') ~= expected then
    return false
  end
end

local now = read_clock()
local now_text = string.format('%d', now)
local policies, steps = unpack(cjson.decode(ARGV[2]))
local results, count, next_key, failed = {}, 0, 2, {}
-- The current run. `message` has `lines` lines.
local meta_key, stream_key, policy, meta, number, lines
local message = {FORMAT}

local function open()
  meta = load_meta(meta_key, stream_key)
  repair_head(meta, meta_key, stream_key)
  number = tonumber(string.match(meta.head == '' and meta.since or meta.head, '^%d+')) or 0
  message[2], message[3], lines = meta.epoch, meta.head, 3
end

local function append(random, version, idempotency_key)
  local first = idempotency_key and call('GET', idempotency_key)
  if first then
    return first .. ' duplicate'
  end
  local outcome = 'suppressed '
  if not (version and meta.version and tonumber(version) <= tonumber(meta.version)) then
    local attributes, payload = ARGV[2 * count + 4], ARGV[2 * count + 5]
    local id
    if now > number then
      number, id = now, now_text .. random
    else
      number = number + 1
      id = string.format('%d%s', number, random)
    end
    if policy.size == '0' then
      call('XTRIM', stream_key, 'MAXLEN', '0')
    else
      call(
        'XADD', stream_key, 'MAXLEN', policy.size, id,
        'prev', meta.head, 'attributes', attributes, 'payload', payload)
    end
    meta.prev, meta.head, meta.version = meta.head, id, version or meta.version
    message[lines + 1], message[lines + 2], message[lines + 3] = id, attributes, payload
    lines, outcome = lines + 3, 'stored '
  end
  local result = outcome .. meta.epoch .. ' ' .. meta.head .. ' ' .. meta.prev
  if idempotency_key then
    call('SET', idempotency_key, result, 'PX', policy.idempotency_ttl)
  end
  return result
end

local function commit(topic)
  if lines == 3 then
    return keep_alive(meta, meta_key)
  end
  local keep = (meta.version or meta.snapshot_id) and policy.keep_state or policy.keep
  if meta.version then
    call('HSET', meta_key, 'head', meta.head, 'prev', meta.prev, 'keep', keep, 'version', meta.version)
  else
    call('HSET', meta_key, 'head', meta.head, 'prev', meta.prev, 'keep', keep)
  end
  call('PEXPIRE', meta_key, keep)
  call('PEXPIRE', stream_key, policy.ttl)
  call('SPUBLISH', topic, table.concat(message, '\n', 1, lines))
end

if #steps > 0 then
  log_changes(KEYS[1], ARGV[3], now)
end
local at = 1
while steps[at] do
  local topic, length = steps[at], steps[at + 2]
  meta_key, stream_key, policy = KEYS[next_key], KEYS[next_key + 1], policies[steps[at + 1]]
  at, next_key = at + 3, next_key + 2
  local opened, problem = pcall(open)
  for _ = 1, length do
    local idempotency_key = steps[at + 2] and KEYS[next_key]
    if idempotency_key then
      next_key = next_key + 1
    end
    local ok, result = opened, problem
    if ordered and failed[topic] then
      ok, result = true, false
    elseif opened then
      ok, result = pcall(append, steps[at], steps[at + 1], idempotency_key)
    end
    if not ok then
      failed[topic], result = true, as_error(result)
    end
    at, count = at + 3, count + 1
    results[count] = result
  end
  if opened then
    commit(topic)
  end
end
if source and not next(failed) then
  call('HSET', KEYS[#KEYS], source, value)
end
return results
