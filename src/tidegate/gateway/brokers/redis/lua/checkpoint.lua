#!lua flags=allow-oom
-- KEYS: checkpoints. ARGV: seed, source. Returns {store id, value}.

local row = redis.call('HMGET', KEYS[1], ':store', ARGV[2])
return {row[1] or start_store(KEYS[1]), row[2] or ''}
