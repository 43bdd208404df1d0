-- Returns the result of trim(). KEYS: stream. ARGV: max_len.
return redis.call('TYPE', KEYS[1]).ok == 'stream' and trim(KEYS[1], tonumber(ARGV[1]))
