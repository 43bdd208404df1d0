#!lua flags=allow-oom
-- KEYS: checkpoints. ARGV: seed, source. Returns {store id, value}.

local row = redis.call('HMGET', KEYS[1], ':store', ARGV[2])
if not row[1] then
  row[1] = string.sub(redis.sha1hex(ARGV[1]), 1, 16)
  redis.call('HSET', KEYS[1], ':store', row[1])
end
return {row[1], row[2] or ''}
