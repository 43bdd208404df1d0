-- Returns {length, groups}, or nil for a deleted stream, which it unregisters. KEYS: stream, registry.
if redis.call('EXISTS', KEYS[1]) == 0 then
  redis.call('SREM', KEYS[2], KEYS[1])
  return false
end
local groups = xinfo('GROUPS', KEYS[1])
for i, group in ipairs(groups) do
  groups[i] = {group.name, group.consumers, group.pending, group.lag, group['last-delivered-id']}
end
return {redis.call('XLEN', KEYS[1]), groups}
