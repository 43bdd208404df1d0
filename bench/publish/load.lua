-- wrk script that publishes 200-byte events and checks every response.
-- Arguments: server name, events per request, channels.
local requests, at, thread, batch, marker = {}, 0
events, failures = 0, 0

function setup(created) thread = created end

function init(args)
  local nchan, channels, data = args[1] == "nchan", tonumber(args[3]), ("x"):rep(200)
  batch, marker = tonumber(args[2]), nchan and "last message id" or '"epoch"'
  wrk.headers["Content-Type"] = "application/json"
  local path, item, list = "/v1/publish", '{"channel":"load:%d","type":"tick","data":"%s"}', "[%s]"
  if args[1]:find("^centrifugo") then
    path, item = "/api/publish", '{"channel":"load:%d","data":"%s"}'
    if batch > 1 then
      -- Without "parallel", Centrifugo makes one Redis round trip after another.
      list = '{"parallel":' .. tostring(args[1]:find("redis") ~= nil) .. ',"commands":[%s]}'
      path, item = "/api/batch", '{"publish":' .. item .. "}"
    end
  end
  for r = 0, channels / batch - 1 do
    local items = {}
    for i = 1, batch do
      items[i] = item:format(r * batch + i, data)
    end
    local body = batch == 1 and items[1] or list:format(table.concat(items, ","))
    requests[r + 1] = nchan and wrk.format("POST", "/pub?c=" .. r, nil, data)
      or wrk.format("POST", path, nil, body)
  end
end

function request()
  at = at % #requests + 1
  return requests[at]
end

function response(status, _, body)
  local count, found = 0, body:find(marker, 1, true)
  while found do count, found = count + 1, body:find(marker, found + 1, true) end
  if status < 300 and count == batch then events = events + count else failures = failures + 1 end
end

function done(summary)
  local e = summary.errors
  local failed = thread:get("failures") + e.connect + e.read + e.write + e.timeout
  print(thread:get("events"), summary.duration / 1e6, failed)
end
