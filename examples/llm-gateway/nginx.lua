-- nginx's hooks. They put the estimates and the usage into the variables `$llm_*`.
local estimate = require("estimate")
local usage = require("usage")

local hooks = {}

local function request_body()
  ngx.req.read_body()
  local path = ngx.req.get_body_file()
  if not path then return ngx.req.get_body_data() or "" end
  local file = assert(io.open(path, "rb"))
  local body = file:read("*a")
  file:close()
  return body
end

local function publish(counts)
  for name, tokens in pairs(counts) do ngx.var["llm_" .. name] = tokens end
end

function hooks.request()
  local user = ngx.req.get_headers(0)["x-user"]
  local request = estimate(ngx.req.get_method(), ngx.var.request_uri, user, request_body())
  if request.status then
    ngx.status = request.status
    ngx.header.content_type = "application/json"
    ngx.print(request.body)
    return ngx.exit(ngx.HTTP_OK)
  end
  ngx.req.set_body_data(request.body)
  publish(request.estimates)
  ngx.ctx.hides_usage = request.hides_usage
end

function hooks.response_headers()
  ngx.ctx.response = usage.start(ngx.header.content_type, ngx.ctx.hides_usage)
  -- Without a length, a client sees the end only once the usage has been read.
  ngx.header.content_length = nil
end

function hooks.response_body()
  local response = ngx.ctx.response
  local is_last = ngx.arg[2]
  ngx.arg[1] = usage.read(response, ngx.arg[1])
  if is_last then usage.finish(response) end
  publish(response.total)
end

return hooks
