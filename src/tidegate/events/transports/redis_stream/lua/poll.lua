-- Acknowledges entries and reads new ones. KEYS: stream.
-- ARGV: group, consumer, ids to acknowledge, entries the consumer has in memory, most entries, most bytes.
-- Returns {messages, pending list, oldest pending id, last id if the read reached the end}.
-- If anything else is pending, the consumer gets the pending list instead of messages.
local stream, group, me = KEYS[1], ARGV[1], ARGV[2]
local active, count, bytes = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])
ack(stream, group, ARGV[3])

local summary = redis.call('XPENDING', stream, group)
local alone = summary[1] == active and (active == 0 or (#summary[4] == 1 and summary[4][1][1] == me))
local messages, tail = {}, false
while #messages < count and bytes > 0 and not tail do
  local step = math.min(16, count - #messages)
  local reply = redis.call('XREADGROUP', 'GROUP', group, me, 'COUNT', step, 'STREAMS', stream, '>')
  local entries = reply and reply[1][2] or {}
  for _, entry in ipairs(entries) do
    local message = to_message(entry[1], entry[2], group)
    messages[#messages + 1] = message
    bytes = bytes - #(message[2] or '')
  end
  if #entries < step then
    for _, info in ipairs(xinfo('GROUPS', stream)) do
      if info.name == group then tail = info['last-delivered-id'] end
    end
  end
end

local oldest = summary[2] or (#messages > 0 and messages[1][1])
if alone then return {messages, false, oldest, tail} end
-- Entries after this consumer's last one cannot block it.
local own = redis.call('XPENDING', stream, group, '-', '+', ALL, me)
return {{}, #own > 0 and redis.call('XPENDING', stream, group, '-', own[#own][1], ALL) or {}, oldest, tail}
