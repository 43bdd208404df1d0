-- Returns the stored format, or records this one. KEYS: format. ARGV: format.
return redis.call('SET', KEYS[1], ARGV[1], 'NX', 'GET')
