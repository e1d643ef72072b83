-- Reads the account from a login form, in nginx or Envoy. See docs/guides/login.md.
-- It gives no name if the application could read another one, and the policy's `fallback` applies.

-- The form's field with the account: `username` in Django, `user_name` in Gitea.
local FIELD = "username"
-- Uploads are not held up, and nginx keeps a body of this size in memory.
local MAX_BODY_BYTES = 8192

local FORM_TYPES = {
  ["application/x-www-form-urlencoded"] = true,
  ["application/x-www-form-urlencoded; charset=utf-8"] = true,
}

local function is_small_form(content_type, content_length)
  local bytes = tonumber(content_length or "")
  -- nginx gives a repeated header as a table.
  local is_form = type(content_type) == "string" and FORM_TYPES[content_type:lower()]
  return is_form and bytes and bytes <= MAX_BODY_BYTES
end

local function decode(text)
  return (text:gsub("%+", " "):gsub("%%(%x%x)", function(hex)
    return string.char(tonumber(hex, 16))
  end))
end

-- Returns the account in one spelling, or "".
local function account_in(body)
  local names = {}
  for pair in body:gmatch("[^&]+") do
    local field, value = pair:match("^([^=]*)=?(.*)$")
    if decode(field) == FIELD then
      names[#names + 1] = decode(value)
    end
  end
  -- Of several names, Django checks the last and Gitea the first.
  if #names ~= 1 then
    return ""
  end
  -- Only ASCII, because Django reads many other letters as these, such as full-width ones.
  local name = names[1]:match("^%s*([%w@.+_-]+)%s*$")
  return (name or ""):lower()
end

if ngx then
  if ngx.req.get_method() == "POST"
    and is_small_form(ngx.req.get_headers(0)["content-type"], ngx.var.content_length) then
    ngx.req.read_body()
    ngx.var.username = account_in(ngx.req.get_body_data() or "")
  end
  return
end

function envoy_on_request(request)
  local headers = request:headers()
  if headers:get(":method") == "POST"
    and is_small_form(headers:get("content-type"), headers:get("content-length")) then
    local body = request:body(true)
    local name = account_in(body:getBytes(0, body:length()))
    request:streamInfo():dynamicMetadata():set("form", "username", name)
  end
end
