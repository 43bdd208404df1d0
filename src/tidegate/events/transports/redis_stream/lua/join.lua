-- Creates a group unless it exists. KEYS: stream, registry, stopped.
-- ARGV: group, start id, and for a rejoin: where the group last was, the entry it saw there.
-- Returns {oldest pending id, last delivered id}.
local stream, name, start = KEYS[1], ARGV[1], ARGV[2]
local last = '0-0'
-- This replaces the time of the last stop. Unlike that, it is also there after a crash.
redis.call('HSET', KEYS[3], stream .. ' ' .. name, 'joined')
if redis.call('EXISTS', stream) == 1 then
  for _, group in ipairs(xinfo('GROUPS', stream)) do
    if group.name == name then
      return {redis.call('XPENDING', stream, name)[2], group['last-delivered-id']}
    end
  end
  last = last_id(stream)
end
if start == '$' then
  start = last
elseif ARGV[3] and read_fields(stream, ARGV[4]) then
  start = ARGV[3] -- had a failover lost that entry, resent ones could have lower ids
elseif ARGV[3] and precedes(last, start) then
  start = '0-0' -- the stream was replaced
end
redis.call('XGROUP', 'CREATE', stream, name, start, 'MKSTREAM')
redis.call('SADD', KEYS[2], stream)
return {false, start}
