#!lua flags=allow-oom
-- KEYS: metadata.

return redis.call('HMGET', KEYS[1], 'snapshot', 'snapshot_id', 'epoch')
