-- Envoy's hooks. They put the estimates and the usage into the metadata `llm`.
local estimate = require("estimate")
local usage = require("usage")

local function bytes_of(buffer)
  return buffer:getBytes(0, buffer:length())
end

-- As strings, since Envoy logs an error when the module reads a number.
local function publish(handle, counts)
  for name, tokens in pairs(counts) do
    handle:streamInfo():dynamicMetadata():set("llm", name, tostring(tokens))
  end
end

function envoy_on_request(handle)
  local body = handle:body(true)
  local headers = handle:headers()
  -- Envoy would report a timeout as a gRPC status, which the policy takes for a free error.
  if (headers:get("content-type") or ""):find("grpc") then
    return handle:respond({ [":status"] = "415" }, "Send JSON.")
  end
  local request =
      estimate(headers:get(":method"), headers:get(":path"), headers:get("x-user"), bytes_of(body))
  if request.status then
    local reply = { [":status"] = tostring(request.status), ["content-type"] = "application/json" }
    return handle:respond(reply, request.body)
  end
  body:setBytes(request.body)
  headers:replace("content-length", #request.body)
  headers:replace("content-type", "application/json")
  headers:replace("accept-encoding", "identity")
  headers:remove("content-encoding")
  publish(handle, request.estimates)
  handle:streamInfo():dynamicMetadata():set("llm", "hides_usage", request.hides_usage)
end

function envoy_on_response(handle)
  local request = handle:streamInfo():dynamicMetadata():get("llm")
  if not request then return end
  local response = usage.start(handle:headers():get("content-type"), request.hides_usage)
  -- Without a length, a client sees the end only once the usage has been read.
  handle:headers():remove("content-length")
  for chunk in handle:bodyChunks() do
    chunk:setBytes(usage.read(response, bytes_of(chunk)))
    publish(handle, response.total)
  end
  usage.finish(response)
  publish(handle, response.total)
end
