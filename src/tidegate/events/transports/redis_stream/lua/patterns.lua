-- Prepended, after common.lua, to the scripts that use the groups' patterns.
--
-- Trimming spares only what a stream's own groups need, and a stopped group cannot join a new
-- stream. So the groups record their patterns, and a stream's first publisher adds those that match.

local PATTERNS = ':patterns'
local DLQ_PREFIX = 'tidegate-dlq.'

local function read_field(stopped, field)
  return redis.call('HMGET', stopped, field)[1]
end

-- Returns {group: {glob: Lua pattern}}.
local function read_patterns(stopped)
  return cjson.decode(read_field(stopped, PATTERNS) or '{}')
end

local function write_patterns(stopped, patterns)
  if next(patterns) then return redis.call('HSET', stopped, PATTERNS, cjson.encode(patterns)) end
  redis.call('HDEL', stopped, PATTERNS)
end

-- Returns a stream's event type, or false for another string.
local function parse_type(stopped, stream)
  local prefix = string.sub(stopped, 1, -#':stopped' - 1)
  return string.sub(stream, 1, #prefix) == prefix and string.match(stream, '^[^:]*', #prefix + 1)
end

-- The same as `Pattern.matches`.
local function matches(expression, event_type)
  if string.sub(event_type, 1, #DLQ_PREFIX) == DLQ_PREFIX then
    if string.find(expression, '^tidegate%-dlq%.', 1, true) ~= 1 then return false end
  end
  return string.find(event_type, expression) ~= nil
end

local function has_group(stream, name)
  for _, group in ipairs(xinfo('GROUPS', stream)) do
    if group.name == name then return true end
  end
  return false
end

-- Removes a group's patterns that match a stream, because the group was removed from that stream.
local function withdraw(stopped, patterns, name, stream)
  local own = patterns[name] or {}
  for glob, expression in pairs(own) do
    if matches(expression, parse_type(stopped, stream)) then own[glob] = nil end
  end
  if not next(own) then patterns[name] = nil end
  write_patterns(stopped, patterns)
end

local function wants(own, event_type)
  for _, expression in pairs(own or {}) do
    if matches(expression, event_type) then return true end
  end
  return false
end

-- XGROUP DESTROY leaves the record of the group's stop behind, which shows that it was retired.
local function withdraw_if_destroyed(stopped, patterns, name, fields)
  local suffix = ' ' .. name
  for _, field in ipairs(fields) do
    local stream = string.sub(field, 1, -#suffix - 1)
    local event_type = string.sub(field, -#suffix) == suffix and parse_type(stopped, stream)
    if event_type and wants(patterns[name], event_type) and redis.call('TYPE', stream).ok == 'stream' then
      if not has_group(stream, name) then withdraw(stopped, patterns, name, stream) end
    end
  end
end

local function is_unused(stream)
  local kind = redis.call('TYPE', stream).ok
  return kind == 'none' or kind == 'stream' and redis.call('XLEN', stream) == 0 and last_id(stream) == '0-0'
end

-- Adds the matching groups to a stream that is about to get its first entry.
local known_patterns, known_fields, checked_groups = nil, nil, {}
local function add_groups(stopped, stream)
  if not is_unused(stream) then return end
  known_patterns = known_patterns or read_patterns(stopped)
  local event_type = parse_type(stopped, stream)
  for name in pairs(known_patterns) do
    if not checked_groups[name] and wants(known_patterns[name], event_type) then
      checked_groups[name] = true
      known_fields = known_fields or redis.call('HKEYS', stopped)
      withdraw_if_destroyed(stopped, known_patterns, name, known_fields)
    end
    local is_wanted = wants(known_patterns[name], event_type)
    if is_wanted and (redis.call('EXISTS', stream) == 0 or not has_group(stream, name)) then
      redis.call('XGROUP', 'CREATE', stream, name, '0-0', 'MKSTREAM')
      -- The group counts as stopped here until a worker joins, so that sweep.lua can remove it.
      redis.call('HSET', stopped, stream .. ' ' .. name, string.format('%d 0-0', now_ms()))
    end
  end
end
