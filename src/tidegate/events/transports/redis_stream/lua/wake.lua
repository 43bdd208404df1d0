-- Ends a blocking read. KEYS: the private stream that the read includes. ARGV: the read's number.
redis.call('XADD', KEYS[1], 'MAXLEN', 1, ARGV[1] .. '-*', 'wake', '')
redis.call('EXPIRE', KEYS[1], 60)
