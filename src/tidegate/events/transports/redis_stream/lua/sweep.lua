-- Destroys groups whose consumers have stopped, or are idle with nothing pending.
-- KEYS: stream, stopped. ARGV: retention in ms, groups to keep. Returns {name, unread entries} for each.
local stream, retention, keep, destroyed = KEYS[1], tonumber(ARGV[1]), {}, {}
if redis.call('TYPE', stream).ok ~= 'stream' then return destroyed end
for i = 2, #ARGV do keep[ARGV[i]] = true end

local function is_retired(group, field)
  for _, consumer in ipairs(xinfo('CONSUMERS', stream, group.name)) do
    local is_recent = consumer.idle <= math.max(retention, MIN_SILENCE)
    if consumer.name ~= RELEASED and (consumer.pending > 0 or is_recent) then return false end
  end
  local position = group['last-delivered-id']
  local since, stopped_at = string.match(redis.call('HGET', KEYS[2], field) or '', '(%d+) (.+)')
  if stopped_at == position then return now_ms() - since > retention end
  if group.consumers > 0 and group.pending == 0 then return true end
  -- No stop is recorded at this position, so count from now. A group that has never read stays,
  -- because it was created ahead of its workers.
  if group['entries-read'] then redis.call('HSET', KEYS[2], field, string.format('%d %s', now_ms(), position)) end
end

for _, group in ipairs(xinfo('GROUPS', stream)) do
  local field = stream .. ' ' .. group.name
  if not keep[group.name] and is_retired(group, field) then
    redis.call('XGROUP', 'DESTROY', stream, group.name)
    local patterns = read_patterns(KEYS[2], group.name)
    for glob, expression in pairs(patterns) do
      if matches(expression, parse_type(KEYS[2], stream)) then patterns[glob] = nil end
    end
    write_patterns(KEYS[2], group.name, patterns)
    -- A group with other patterns may still run, and needs its first start.
    if not next(patterns) then redis.call('HDEL', KEYS[2], field, ':started ' .. group.name) end
    -- Redis cannot always compute the lag.
    destroyed[#destroyed + 1] = {group.name, group.lag and group.lag + group.pending or redis.call('XLEN', stream)}
  end
end
return destroyed
