#!lua flags=allow-oom
-- KEYS: metadata and stream of each channel. ARGV: seed.
-- Returns {epoch, head} for each channel.

local heads = {}
for i = 1, #KEYS, 2 do
  local meta = load_meta(KEYS[i], KEYS[i + 1])
  keep_alive(meta, KEYS[i])
  heads[#heads + 1] = {meta.epoch, meta.head}
end
return heads
