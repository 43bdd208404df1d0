#!lua flags=allow-oom
-- Record the storage format, and check the ACL so that no later script fails halfway.
-- KEYS: the format key. Returns a description of the problem, if there is one.

local key = KEYS[1]
local commands = {
  {'GET', key}, {'SET', key, ''}, {'UNLINK', key}, {'PEXPIRE', key, '1'}, {'PTTL', key},
  {'HMGET', key, 'f'}, {'HSET', key, 'f', ''}, {'XADD', key, '*', 'f', ''},
  {'XTRIM', key, 'MAXLEN', '0'}, {'XRANGE', key, '-', '+'}, {'XREVRANGE', key, '+', '-'},
  {'SPUBLISH', key, ''}, {'SSUBSCRIBE', key}, {'SUNSUBSCRIBE', key}, {'TIME'},
}
for _, command in ipairs(commands) do
  if not redis.acl_check_cmd(unpack(command)) then
    return {err = 'NOPERM the user cannot run ' .. command[1]}
  end
end
local format = redis.call('SET', key, FORMAT, 'NX', 'GET')
if format and format ~= FORMAT then
  return 'holds storage format ' .. format .. ', but this version reads format ' .. FORMAT
end
