-- Creates a group unless it exists. KEYS: stream, registry. ARGV: group, start id, is it a rejoin.
-- Returns {oldest pending id, last delivered id}.
local stream, name, start = KEYS[1], ARGV[1], ARGV[2]
local last = '0-0'
if redis.call('EXISTS', stream) == 1 then
  for _, group in ipairs(xinfo('GROUPS', stream)) do
    if group.name == name then
      return {redis.call('XPENDING', stream, name)[2], group['last-delivered-id']}
    end
  end
  last = to_map(redis.call('XINFO', 'STREAM', stream))['last-generated-id']
end
if start == '$' then
  start = last
elseif ARGV[3] == '1' and precedes(last, start) then
  start = '0-0' -- the stream was replaced
end
redis.call('XGROUP', 'CREATE', stream, name, start, 'MKSTREAM')
redis.call('SADD', KEYS[2], stream)
return {false, start}
