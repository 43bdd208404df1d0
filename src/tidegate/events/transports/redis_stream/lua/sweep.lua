-- Destroys groups that have nothing pending and only idle consumers. Returns their names.
-- KEYS: stream. ARGV: retention in ms, groups to keep.
local stream, keep, destroyed = KEYS[1], {}, {}
if redis.call('TYPE', stream).ok ~= 'stream' then return destroyed end
for i = 2, #ARGV do keep[ARGV[i]] = true end
for _, group in ipairs(xinfo('GROUPS', stream)) do
  local orphan = not keep[group.name] and group.pending == 0 and group.consumers > 0
  for _, consumer in ipairs(xinfo('CONSUMERS', stream, group.name)) do
    orphan = orphan and consumer.idle > tonumber(ARGV[1])
  end
  if orphan then
    redis.call('XGROUP', 'DESTROY', stream, group.name)
    destroyed[#destroyed + 1] = group.name
  end
end
return destroyed
