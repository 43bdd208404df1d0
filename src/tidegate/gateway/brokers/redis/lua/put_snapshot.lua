#!lua
-- KEYS: metadata, stream. ARGV: seed, ID, state, policy as JSON.
-- Returns {stored, epoch, head}.

local function parse_id(id)
  local number, random = string.match(id, '(%d+)-(%d+)')
  return tonumber(number) or 0, tonumber(random) or 0
end

local function is_before(a, b)
  local a_number, a_random = parse_id(a)
  local b_number, b_random = parse_id(b)
  return a_number < b_number or (a_number == b_number and a_random < b_random)
end

local meta, id = load_meta(KEYS[1], KEYS[2]), ARGV[2]
local reached = id == '' or (is_before(meta.since, id) and not is_before(meta.head, id))
if not reached or is_before(id, meta.snapshot_id or '') then
  return {0, meta.epoch, meta.head}
end
meta.keep = math.max(tonumber(meta.keep) or DEFAULT_KEEP_MS, cjson.decode(ARGV[4]).keep_state)
redis.call('HSET', KEYS[1], 'snapshot', ARGV[3], 'snapshot_id', id, 'keep', meta.keep)
keep_alive(meta, KEYS[1])
return {1, meta.epoch, meta.head}
