-- Records a group's pattern and first start, and adds the group to the streams that match.
-- KEYS: registry, stopped, the streams of a pattern without a wildcard.
-- ARGV: group, glob, the glob as a Lua pattern, start_id. Returns the matching streams.
local registry, stopped = KEYS[1], KEYS[2]
local name, glob, expression, start_id = ARGV[1], ARGV[2], ARGV[3], ARGV[4]

for i = 3, #KEYS do redis.call('SADD', registry, KEYS[i]) end
local streams, missing, destroyed, has_joined = {}, {}, {}, false
for _, stream in ipairs(redis.call('SMEMBERS', registry)) do
  if matches(expression, parse_type(stopped, stream) or '') then
    streams[#streams + 1] = stream
    local kind = redis.call('TYPE', stream).ok -- join.lua reports a key of another type
    if kind == 'stream' and has_group(stream, name) then
      has_joined = true
    elseif kind == 'stream' or kind == 'none' then
      missing[#missing + 1] = stream
      destroyed[stream] = kind == 'stream' and read_field(stopped, stream .. ' ' .. name) or nil
    end
  end
end

-- The streams alone cannot show that a group has run: its pattern may have matched none so far.
-- So its first start is recorded. Earlier releases did that only for start_id = "$". A group that
-- exists without the record is of unknown age, and counts as older than every entry.
local field = ':started ' .. name
local started = tonumber(read_field(stopped, field))
local is_new = not has_joined and (not started or next(destroyed) ~= nil)
if not started then
  started = has_joined and 0 or now_ms()
  redis.call('HSET', stopped, field, string.format('%d', started))
end

local function find_start(stream)
  local last = redis.call('EXISTS', stream) == 1 and last_id(stream) or '0-0'
  local start = start_id == '$' and last or start_id
  if is_new or destroyed[stream] then return start end
  local first_start = string.format('%d-0', started)
  return precedes(first_start, start) and first_start or start
end

for _, stream in ipairs(missing) do
  redis.call('XGROUP', 'CREATE', stream, name, find_start(stream), 'MKSTREAM')
end

local patterns = read_patterns(stopped)
patterns[name] = patterns[name] or {}
if not patterns[name][glob] then
  patterns[name][glob] = expression
  write_patterns(stopped, patterns)
end
return streams
