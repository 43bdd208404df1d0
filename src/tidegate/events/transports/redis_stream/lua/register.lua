-- Records a group's pattern and first start, and adds the group to the streams that match.
-- KEYS: registry, stopped, the matching streams that the caller knows.
-- ARGV: group, glob, the glob as a Lua pattern, start_id, 1 to proceed even if further streams match,
-- the globs of the group's handlers in this bus.
-- Returns {first start, further matching streams}. The first start is nil if the script did nothing.
local registry, stopped = KEYS[1], KEYS[2]
local name, glob, expression, start_id, must_proceed = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5] == '1'

-- Even a pattern without a wildcard needs the registry, for the partitions that other processes use.
-- Redis filters it much faster than Lua.
local filter = string.gsub(get_prefix(stopped), '%p', '\\%0') .. string.match(glob, '^[%w._-]*') .. '*'
local registered, cursor = {}, '0'
repeat
  local page = redis.call('SSCAN', registry, cursor, 'MATCH', filter, 'COUNT', 10000)
  for _, stream in ipairs(page[2]) do registered[stream] = true end
  cursor = page[1]
until cursor == '0'

local declared, further = {}, {}
for i = 3, #KEYS do declared[KEYS[i]] = true end
for stream in pairs(registered) do
  if not declared[stream] and matches(expression, parse_type(stopped, stream) or '') then
    further[#further + 1] = stream
  end
end
if #further > 0 and not must_proceed then return {false, further} end

local missing, destroyed, has_joined = {}, {}, false
for stream in pairs(declared) do
  if not registered[stream] then redis.call('SADD', registry, stream) end
  local kind = redis.call('TYPE', stream).ok -- join.lua reports a key of another type
  if kind == 'stream' and read_groups(stream)[name] then
    has_joined = true
  elseif kind == 'stream' or kind == 'none' then
    missing[#missing + 1] = stream
    -- XGROUP DESTROY leaves the record of the join behind.
    destroyed[stream] = kind == 'stream' and read_field(stopped, stream .. ' ' .. name) or nil
  end
end

-- The streams alone cannot show that a group has run: its pattern may have matched none so far.
-- So its first start is recorded. A group that exists without the record is of unknown age, and
-- counts as older than every entry.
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

-- A recorded pattern that covers this one, and that this bus lacks, has been narrowed.
local patterns, kept = read_patterns(stopped, name), {}
for i = 6, #ARGV do kept[ARGV[i]] = true end
for old_glob, old_expression in pairs(patterns) do
  if not kept[old_glob] and matches(old_expression, glob) then patterns[old_glob] = nil end
end
patterns[glob] = expression
write_patterns(stopped, name, patterns)
return {started, further}
