-- Returns the ordering key of each entry, or ''. KEYS: stream. ARGV: ids.
local keys = {}
for id in string.gmatch(ARGV[1], '%S+') do
  keys[#keys + 1] = to_map(read_fields(KEYS[1], id) or {}).key or ''
end
return keys
