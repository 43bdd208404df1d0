#!lua flags=allow-oom
-- KEYS: metadata, stream, change log, birth. ARGV: seed, topic, channel. Returns the new epoch.

local old = load_meta(KEYS[1], KEYS[2])
local new = start_epoch(KEYS[1], KEYS[2], old.head == '' and old.since or old.head)
redis.call('DEL', KEYS[4])
log_changes(KEYS[3], ARGV[3], read_clock())
redis.call('SPUBLISH', ARGV[2], table.concat({FORMAT, new.epoch, ''}, '\n'))
return new.epoch
