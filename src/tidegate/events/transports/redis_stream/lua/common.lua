-- Prepended to every script.
--
-- A script touches only its KEYS. An ACL may deny any other key, and during a slot's migration
-- Redis Cluster postpones a script only if one of its KEYS has moved.

local ALL = 1000000000
local MAX_TRIM = 100000
-- Redis trims whole nodes, of up to this many entries.
local NODE_SIZE = 100
-- Owns the entries that a stopped consumer had read but not handled.
local RELEASED = 'released'
-- Whatever its settings, a consumer sends a heartbeat every second. One that has been silent for
-- up to this many ms is alive, even if another process has shorter timeouts.
local MIN_SILENCE = 3000

local function to_map(list)
  local map = {}
  for i = 1, #list, 2 do map[list[i]] = list[i + 1] end
  return map
end

local function xinfo(...)
  local rows = redis.call('XINFO', ...)
  for i, row in ipairs(rows) do rows[i] = to_map(row) end
  return rows
end

local function precedes(a, b)
  local a_ms, a_seq = string.match(a, '(%d+)-?(%d*)')
  local b_ms, b_seq = string.match(b, '(%d+)-?(%d*)')
  if a_ms ~= b_ms then return tonumber(a_ms) < tonumber(b_ms) end
  return (tonumber(a_seq) or 0) < (tonumber(b_seq) or 0)
end

local function now_ms()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

local function read_fields(stream, id)
  local entry = redis.call('XRANGE', stream, id, id)[1]
  return entry and entry[2]
end

local function last_id(stream)
  return to_map(redis.call('XINFO', 'STREAM', stream))['last-generated-id']
end

-- Appends an entry. With XADD's own ids, a promoted replica could reuse the id of a lost entry, and
-- the late acknowledgement of that entry would drop the new one. So sequence numbers are random.
local next_ids = {}
local function add(stream, ...)
  if next_ids[stream] then return redis.call('XADD', stream, next_ids[stream], ...) end
  local time = redis.call('TIME')
  local ms, step = time[1] * 1000 + math.floor(time[2] / 1000), time[2] % 1000 * 1e6 + math.random(1e6)
  local id = redis.pcall('XADD', stream, string.format('%d-%d', ms, step), ...)
  if type(id) == 'table' then
    if not string.find(id.err, 'smaller') then error(id) end
    local last_ms, sequence = string.match(last_id(stream), '(%d+)-(%d+)')
    id = redis.call('XADD', stream, #sequence > 15 and '*' or string.format('%s-%d', last_ms, sequence + step), ...)
  end
  next_ids[stream] = string.match(id, '%d+%-') .. '*'
end

-- Lists of ids are passed as one argument, separated by spaces.
local function ack(stream, group, ids)
  for id in string.gmatch(ids, '%S+') do redis.call('XACK', stream, group, id) end
end

-- Returns {id, frame}. The frame is false if the entry was requeued for another group.
local function to_message(id, fields, group)
  local entry = to_map(fields)
  return {id, (entry.only_group or group) == group and (entry.frame or '')}
end

-- Returns the lowest id that some group still needs, and that group; nil without groups.
local function first_needed(stream)
  local floor, slowest
  for _, group in ipairs(xinfo('GROUPS', stream)) do
    local id, pending = group['last-delivered-id'], redis.call('XPENDING', stream, group.name)[2]
    local ms, sequence = string.match(id, '(%d+)-(%d+)')
    if #sequence <= 15 then id = string.format('%s-%d', ms, sequence + 1) end
    -- After XGROUP SETID, pending entries can follow unread ones.
    if pending and precedes(pending, id) then id = pending end
    if not floor or precedes(id, floor) then floor, slowest = id, group.name end
  end
  return floor, slowest
end

-- Trims towards max_len, but never past an entry that a group has not acknowledged.
-- Returns the group that prevents trimming, or '' if entries were dropped with no group to read them.
local function trim(stream, max_len)
  local excess = redis.call('XLEN', stream) - max_len
  -- A stream stays at its limit once it is there. Without slack, every publish would query every group.
  -- More slack than a node would delay the report of a slow group.
  local slack = math.min(max_len / 100, NODE_SIZE)
  if max_len == 0 or excess <= slack then return false end
  local limit = math.min(excess, MAX_TRIM)
  local floor, slowest = first_needed(stream)
  if not floor then
    return redis.call('XTRIM', stream, 'MAXLEN', '~', max_len, 'LIMIT', limit) > 0 and ''
  end
  return limit - redis.call('XTRIM', stream, 'MINID', '~', floor, 'LIMIT', limit) > NODE_SIZE and slowest
end
