-- Moves a dead letter to the end of its stream, for one group. KEYS: dead letters, stream. ARGV: id, group.
local fields = read_fields(KEYS[1], ARGV[1])
if not fields then return 0 end
if to_map(fields).only_group ~= ARGV[2] then
  table.insert(fields, 'only_group')
  table.insert(fields, ARGV[2])
end
add(KEYS[2], unpack(fields, 3))
return redis.call('XDEL', KEYS[1], ARGV[1])
