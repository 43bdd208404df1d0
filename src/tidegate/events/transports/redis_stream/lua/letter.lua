-- Returns {metadata, original frame or else all fields}. KEYS: dead letters. ARGV: id.
local fields = read_fields(KEYS[1], ARGV[1])
return fields and {fields[2], to_map(fields).frame or table.concat(fields, '\n', 3)}
