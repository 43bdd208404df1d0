-- Returns {store id, value}. KEYS: checkpoints. ARGV: source, the id for a new store.
redis.call('HSETNX', KEYS[1], ':store', ARGV[2])
local row = redis.call('HMGET', KEYS[1], ':store', ARGV[1])
return {row[1], row[2] or ''}
