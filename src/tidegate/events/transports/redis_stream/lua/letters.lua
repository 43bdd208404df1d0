-- Returns {newest id, a page of {id, metadata}}. KEYS: dead letters. ARGV: start, end.
local page = redis.call('XRANGE', KEYS[1], ARGV[1], ARGV[2], 'COUNT', 32)
for _, entry in ipairs(page) do entry[2] = entry[2][2] end
return {#page > 0 and redis.call('XREVRANGE', KEYS[1], '+', '-', 'COUNT', 1)[1][1], page}
