-- Prepended, after common.lua, to the scripts that use the groups' patterns.
--
-- Trimming spares only what a stream's own groups need, and a stopped group cannot join a new
-- stream. So the groups record their patterns, and a stream's first publisher adds those that match.

local PATTERNS = ':patterns '
local DLQ_PREFIX = 'tidegate-dlq.'

local function read_field(stopped, field)
  return redis.call('HMGET', stopped, field)[1]
end

-- Returns a group's {glob: Lua pattern}.
local function read_patterns(stopped, name)
  return cjson.decode(read_field(stopped, PATTERNS .. name) or '{}')
end

local function write_patterns(stopped, name, patterns)
  if next(patterns) then return redis.call('HSET', stopped, PATTERNS .. name, cjson.encode(patterns)) end
  redis.call('HDEL', stopped, PATTERNS .. name)
end

local function get_prefix(stopped)
  return string.sub(stopped, 1, -#':stopped' - 1)
end

-- Returns a stream's event type, or false for another string.
local function parse_type(stopped, stream)
  local prefix = get_prefix(stopped)
  return string.sub(stream, 1, #prefix) == prefix and string.match(stream, '^[^:]*', #prefix + 1)
end

-- The same as `Pattern.matches`.
local function matches(expression, event_type)
  if string.sub(event_type, 1, #DLQ_PREFIX) == DLQ_PREFIX then
    if string.find(expression, '^tidegate%-dlq%.', 1, true) ~= 1 then return false end
  end
  return string.find(event_type, expression) ~= nil
end

-- Returns the set of a stream's groups, or false if the key is no stream.
local function read_groups(stream)
  if redis.call('TYPE', stream).ok ~= 'stream' then return false end
  local names = {}
  for _, group in ipairs(xinfo('GROUPS', stream)) do names[group.name] = true end
  return names
end

local function wants(patterns, event_type)
  for _, expression in pairs(patterns) do
    if matches(expression, event_type) then return true end
  end
  return false
end

-- Returns {group: patterns}.
local function read_all_patterns(stopped)
  local patterns, fields = {}, redis.call('HGETALL', stopped)
  for i = 1, #fields, 2 do
    if string.sub(fields[i], 1, #PATTERNS) == PATTERNS then
      patterns[string.sub(fields[i], #PATTERNS + 1)] = cjson.decode(fields[i + 1])
    end
  end
  return patterns
end

local function is_unused(stream)
  local kind = redis.call('TYPE', stream).ok
  return kind == 'none' or kind == 'stream' and redis.call('XLEN', stream) == 0 and last_id(stream) == '0-0'
end

-- Adds the matching groups to a stream that is about to get its first entry.
local known_patterns
local function add_groups(stopped, stream)
  if not is_unused(stream) then return end
  known_patterns = known_patterns or read_all_patterns(stopped)
  local event_type, present = parse_type(stopped, stream), read_groups(stream)
  for name, patterns in pairs(known_patterns) do
    if wants(patterns, event_type) and not (present and present[name]) then
      redis.call('XGROUP', 'CREATE', stream, name, '0-0', 'MKSTREAM')
      -- The group counts as stopped here until a worker joins, so that sweep.lua can remove it.
      redis.call('HSET', stopped, stream .. ' ' .. name, string.format('%d 0-0', now_ms()))
    end
  end
end
