-- Inserted after the first line of every script. layout.py describes the keys.
-- No script declares no-writes, so Redis refuses to run any of them on a replica.

local FORMAT = '1'
local DEFAULT_KEEP_MS = 86400000
local RENEWAL_MS = 3600000
local CHANGE_LOG_MS = 10000

local function read_clock()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

local function as_error(problem)
  return type(problem) == 'table' and problem or {err = 'ERR ' .. problem}
end

-- `channels` is a list of names with spaces between them.
local function log_changes(key, channels, now)
  redis.call('XADD', key, 'MINID', '~', string.format('%d', now - CHANGE_LOG_MS), '*', 'c', channels)
  redis.call('PEXPIRE', key, tostring(CHANGE_LOG_MS))
end

-- ARGV[1] is always a random seed.
local function start_store(checkpoints_key)
  local id = string.sub(redis.sha1hex(ARGV[1]), 1, 16)
  redis.call('HSET', checkpoints_key, ':store', id)
  return id
end

-- `since` is the last ID of the previous epoch.
local function start_epoch(meta_key, stream_key, since)
  local epoch = string.sub(redis.sha1hex(ARGV[1] .. meta_key), 1, 16)
  redis.call('UNLINK', meta_key, stream_key)
  redis.call('HSET', meta_key, 'format', FORMAT, 'epoch', epoch, 'head', '', 'since', since)
  redis.call('PEXPIRE', meta_key, DEFAULT_KEEP_MS + RENEWAL_MS)
  return {epoch = epoch, head = '', prev = '', since = since}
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
    keep = row[6], version = row[7], snapshot_id = row[8],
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
  local keep = tonumber(meta.keep) or DEFAULT_KEEP_MS
  if redis.call('PTTL', meta_key) < keep then
    redis.call('PEXPIRE', meta_key, keep + RENEWAL_MS)
  end
end
