#!lua flags=allow-oom
-- KEYS: metadata, stream. ARGV: seed, XRANGE or XREVRANGE, start, end, max events, max bytes.
-- Returns {epoch, head, complete, {{id, prev, attributes, payload}, ...}}.

-- Small reads keep a page of large events from loading far more than the byte limit.
local CHUNK = 16

local meta = load_meta(KEYS[1], KEYS[2])
repair_head(meta, KEYS[1], KEYS[2])
keep_alive(meta, KEYS[1])

local start, limit, bytes_left = ARGV[3], tonumber(ARGV[5]), tonumber(ARGV[6])
local page = {}
while true do
  local count = math.min(CHUNK, limit - #page + 1)
  local entries = redis.call(ARGV[2], KEYS[2], start, ARGV[4], 'COUNT', count)
  for _, entry in ipairs(entries) do
    if #page >= limit or bytes_left <= 0 then
      return {meta.epoch, meta.head, 0, page}
    end
    local fields = entry[2]
    page[#page + 1] = {entry[1], fields[2], fields[4], fields[6]}
    bytes_left = bytes_left - #fields[6]
  end
  if #entries < count then
    return {meta.epoch, meta.head, 1, page}
  end
  start = '(' .. entries[count][1]
end
