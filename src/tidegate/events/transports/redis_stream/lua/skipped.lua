-- Finds the streams that are newer than a group, and that the group has not joined yet.
-- KEYS: stopped, streams. ARGV: group, '1' if its pattern has a wildcard.
-- Returns {stream, length} for each.
local name, has_wildcard = ARGV[1], ARGV[2] == '1'

local function has_group(stream)
  for _, group in ipairs(xinfo('GROUPS', stream)) do
    if group.name == name then return true end
  end
end

local missing, has_joined = {}, false
for i = 2, #KEYS do
  if redis.call('TYPE', KEYS[i]).ok == 'stream' then
    if has_group(KEYS[i]) then has_joined = true else missing[#missing + 1] = KEYS[i] end
  end
end

-- The streams alone cannot show that a group is new: its pattern may have matched none so far, or
-- another of its workers may be joining them right now. So its first start is recorded. A group
-- that exists without that record is of unknown age, and counts as older than every stream.
local field = ':started ' .. name
local is_first = redis.call('HSETNX', KEYS[1], field, has_joined and 0 or string.format('%d', now_ms())) == 1
-- A subscription to one type creates its stream, so it is new unless it has joined one.
if not has_joined and (is_first or not has_wildcard) then return {} end

local started, skipped = tonumber(redis.call('HGET', KEYS[1], field)), {}
for _, stream in ipairs(missing) do
  local oldest = redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
  if oldest and tonumber(string.match(oldest[1], '%d+')) > started then
    skipped[#skipped + 1] = {stream, redis.call('XLEN', stream)}
  end
end
return skipped
