-- Trims acknowledged entries by age, then returns the result of trim().
-- KEYS: stream. ARGV: max_len, the age in ms (0 for all acknowledged entries, '' for none).
local stream, age = KEYS[1], tonumber(ARGV[2])
if redis.call('TYPE', stream).ok ~= 'stream' then return false end
local floor = age and first_needed(stream)
if floor then
  local oldest = string.format('%d', math.max(0, now_ms() - age))
  if age > 0 and precedes(oldest, floor) then floor = oldest end
  -- Exact trimming takes no LIMIT, so it only finishes the last node.
  if redis.call('XTRIM', stream, 'MINID', '~', floor, 'LIMIT', MAX_TRIM) < MAX_TRIM / 2 then
    redis.call('XTRIM', stream, 'MINID', floor)
  end
end
return trim(stream, tonumber(ARGV[1]))
