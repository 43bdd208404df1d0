#!lua flags=allow-oom
-- Read one page for each request, until the pages together reach the byte limit.
-- KEYS: metadata and stream of each request.
-- ARGV: seed, max bytes, then XRANGE or XREVRANGE, start, end and max events of each request.
-- Returns for each served request {epoch, head, complete, id, prev, attributes, payload, id, ...}
-- or an error.

-- Small reads keep a page of large events from loading far more than the byte limit.
local CHUNK = 16

local max_bytes, total_bytes = tonumber(ARGV[2]), 0

local function read(meta_key, stream_key, command, start, stop, limit)
  local meta = load_meta(meta_key, stream_key)
  repair_head(meta, meta_key, stream_key)
  keep_alive(meta, meta_key)
  local page, at, bytes = {meta.epoch, meta.head, 0}, 3, 0
  while true do
    local count = math.min(CHUNK, limit + 1)
    local entries = redis.call(command, stream_key, start, stop, 'COUNT', string.format('%d', count))
    for _, entry in ipairs(entries) do
      if limit == 0 or bytes >= max_bytes then
        return page
      end
      local fields = entry[2]
      page[at + 1], page[at + 2], page[at + 3], page[at + 4] = entry[1], fields[2], fields[4], fields[6]
      at, limit, bytes, total_bytes = at + 4, limit - 1, bytes + #fields[6], total_bytes + #fields[6] + 512
    end
    if #entries < count then
      page[3] = 1
      return page
    end
    start = '(' .. entries[count][1]
  end
end

local pages = {}
for i = 1, #KEYS / 2 do
  local ok, page = pcall(
    read, KEYS[2 * i - 1], KEYS[2 * i], ARGV[4 * i - 1], ARGV[4 * i], ARGV[4 * i + 1], tonumber(ARGV[4 * i + 2]))
  pages[i] = ok and page or as_error(page)
  if total_bytes >= max_bytes then
    break
  end
end
return pages
