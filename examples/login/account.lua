-- Sets x-account to the name in a request's Basic credentials, whatever the client sent as x-account.

local DIGITS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"

-- Each base64 digit adds six bits, and every eight bits make a byte.
local function decode(base64)
  local bytes = {}
  local value = 0
  local bits = 0
  for digit in base64:gmatch(".") do
    value = value * 64 + DIGITS:find(digit, 1, true) - 1
    bits = bits + 6
    if bits >= 8 then
      bits = bits - 8
      bytes[#bytes + 1] = string.char(math.floor(value / 2 ^ bits))
      value = value % 2 ^ bits
    end
  end
  return table.concat(bytes)
end

function envoy_on_request(request)
  local headers = request:headers()
  headers:remove("x-account")
  local credentials = headers:get("authorization") or ""
  if not credentials:lower():find("basic%s") then
    return
  end
  local base64 = credentials:match("^%a+ +([%w+/]+)=*$")
  local account = base64 and decode(base64):match("^([^:%c]+):")
  if account then
    headers:add("x-account", account)
  else
    -- A more lenient login could still read a name, and would check that guess uncounted.
    request:respond({[":status"] = "400"}, "malformed credentials\n")
  end
end
