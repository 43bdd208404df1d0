-- Returns the keys of all streams. Unlike a plain read, it fails on a replica.
-- KEYS: registry, checkpoints. ARGV: the id for a new store.
redis.call('HSETNX', KEYS[2], ':store', ARGV[1])
return redis.call('SMEMBERS', KEYS[1])
