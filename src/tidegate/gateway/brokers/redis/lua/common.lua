-- Inserted after the first line of every script. layout.py describes the keys.
-- No script declares no-writes, so Redis refuses to run any of them on a replica.

local FORMAT = '1'
local DEFAULT_KEEP_MS = 86400000
local RENEWAL_MS = 3600000

local function parse_id(id)
  local number, random = string.match(id, '(%d+)-(%d+)')
  return tonumber(number) or 0, tonumber(random) or 0
end

local function is_before(a, b)
  local a_number, a_random = parse_id(a)
  local b_number, b_random = parse_id(b)
  return a_number < b_number or (a_number == b_number and a_random < b_random)
end

-- ARGV[1] is always a random seed. `since` is the last ID of the previous epoch.
local function start_epoch(meta_key, stream_key, since)
  local epoch = string.sub(redis.sha1hex(ARGV[1] .. meta_key), 1, 16)
  redis.call('UNLINK', meta_key, stream_key)
  redis.call('HSET', meta_key, 'format', FORMAT, 'epoch', epoch, 'head', '', 'since', since)
  redis.call('PEXPIRE', meta_key, DEFAULT_KEEP_MS + RENEWAL_MS)
  return {epoch = epoch, head = '', prev = '', since = since, keep = DEFAULT_KEEP_MS}
end

-- A channel without metadata starts a new epoch, even if its stream survived an eviction.
local function load_meta(meta_key, stream_key)
  local row = redis.call(
    'HMGET', meta_key, 'format', 'epoch', 'head', 'prev', 'since', 'keep', 'version', 'snapshot_id')
  if not row[1] then
    return start_epoch(meta_key, stream_key, '')
  elseif row[1] ~= FORMAT then
    error(meta_key .. ' has storage format ' .. row[1] .. '; upgrade Tidegate', 0)
  end
  return {
    epoch = row[2], head = row[3], prev = row[4] or '', since = row[5],
    keep = tonumber(row[6]) or DEFAULT_KEEP_MS, version = row[7], snapshot_id = row[8],
  }
end

-- If the stream is ahead of the metadata, its last entry is the head.
local function repair_head(meta, meta_key, stream_key)
  local after = meta.head == '' and '-' or '(' .. meta.head
  local last = redis.call('XREVRANGE', stream_key, '+', after, 'COUNT', '1')[1]
  if last then
    meta.head, meta.prev = last[1], last[2][2]
    redis.call('HSET', meta_key, 'head', meta.head, 'prev', meta.prev)
  end
end

-- Writes once per RENEWAL_MS, so that reads cause almost no replication traffic.
local function keep_alive(meta, meta_key)
  if redis.call('PTTL', meta_key) < meta.keep then
    redis.call('PEXPIRE', meta_key, meta.keep + RENEWAL_MS)
  end
end
