-- Returns messages by id, up to a size. One that awaits a retry also has the ms until it is due.
-- KEYS: stream, retries. ARGV: group, ids, most bytes.
local messages, bytes = {}, tonumber(ARGV[3])
for id in string.gmatch(ARGV[2], '%S+') do
  if bytes <= 0 then break end
  local fields = read_fields(KEYS[1], id)
  local message = fields and to_message(id, fields, ARGV[1]) or {id, false}
  local due = redis.call('ZSCORE', KEYS[2], table.concat({KEYS[1], ARGV[1], id}, ' '))
  if due then message[3] = due - now_ms() end
  messages[#messages + 1] = message
  bytes = bytes - #(message[2] or '')
end
return messages
