-- Records a running group's pattern and first start again, if they are missing.
-- KEYS: stopped. ARGV: group, glob, the glob as a Lua pattern, first start.
local stopped, name, glob = KEYS[1], ARGV[1], ARGV[2]
local patterns = read_patterns(stopped, name)
if patterns[glob] then return end
patterns[glob] = ARGV[3]
write_patterns(stopped, name, patterns)
redis.call('HSETNX', stopped, ':started ' .. name, ARGV[4])
