-- Finds the most that a request can cost, or refuses it. Both proxies use this file.
local json = require("cjson").new()
json.decode_invalid_numbers(false)

-- Set the first three to the highest values among your models.
local CONTEXT_TOKENS = 1100000
local IMAGE_TOKENS = 10000
local HIDDEN_PROMPT_TOKENS = 1000 -- what the provider adds, such as its instructions for tools
local DEFAULT_OUTPUT_TOKENS = 4096
local MAX_COUNT = 1000000

local function set(words)
  local members = {}
  for word in words:gmatch("%S+") do members[word] = true end
  return members
end

-- The fields that limit the output in each API. The first is added to a request that has none.
local OUTPUT_LIMITS = {
  ["/v1/chat/completions"] = { "max_completion_tokens", "max_tokens" },
  ["/v1/responses"] = { "max_output_tokens" },
  ["/v1/messages"] = { "max_tokens" },
  ["/v1/messages?beta=true"] = { "max_tokens" },
  ["/v1/embeddings"] = {},
}
-- Any other field is refused, since it may be billed without a bound or after the response.
local FIELDS = set [[
  cache_control conversation dimensions encoding_format frequency_penalty function_call functions
  include input instructions logit_bias logprobs max_completion_tokens max_output_tokens max_tokens
  messages metadata model n output_config parallel_tool_calls presence_penalty previous_response_id
  prompt_cache_key reasoning reasoning_effort response_format safety_identifier seed stop
  stop_sequences store stream stream_options system temperature text thinking tool_choice tools
  top_k top_logprobs top_p truncation user verbosity
]]
local CLIENT_TOOLS = set "function custom"
local IMAGE_PARTS = set "image image_url input_image"
local TEXT_PARTS = set [[
  message text input_text output_text refusal thinking redacted_thinking tool_use tool_result
  function_call function_call_output custom_tool_call custom_tool_call_output
]]

local function refuse(status, message)
  error({ status = status, message = message })
end

local function is_set(value)
  return value and value ~= json.null
end

local function as_table(value)
  return type(value) == "table" and value or {}
end

local function strings_in_value(value)
  if type(value) ~= "table" then return type(value) == "string" and 1 or 0 end
  local count = 0
  for key, child in pairs(value) do
    count = count + strings_in_value(key) + strings_in_value(child)
  end
  return count
end

local function strings_in_text(text)
  local quotes = 0
  local at = text:find('"', 1, true)
  while at do
    local backslashes = 0
    while text:sub(at - backslashes - 1, at - backslashes - 1) == "\\" do
      backslashes = backslashes + 1
    end
    if backslashes % 2 == 0 then quotes = quotes + 1 end
    at = text:find('"', at + 1, true)
  end
  return quotes / 2
end

local function parse(body)
  local is_json, request = pcall(json.decode, body)
  local first_key = next(as_table(request))
  if not is_json or type(first_key) ~= "string" or body:find("\0", 1, true) then
    refuse(400, "Send the request as an uncompressed JSON object.")
  end
  -- Decoding drops one of two equal keys, and the provider might keep that one.
  if strings_in_value(request) ~= strings_in_text(body) then
    refuse(400, "The body repeats a key. Send each key once.")
  end
  for name, value in pairs(request) do
    if not FIELDS[name] and is_set(value) then
      refuse(400, "The gateway cannot price the field " .. name .. ". Remove it.")
    end
  end
  for _, tool in pairs(as_table(request.tools)) do
    local kind = as_table(tool).type
    if is_set(kind) and not CLIENT_TOOLS[kind] then
      refuse(400, "The gateway cannot price the provider's own tools. Use function tools.")
    end
  end
  return request
end

local function image_bytes(part)
  local data = part.image_url
  if part.type == "image" then data = as_table(part.source).data end
  if part.type == "image_url" then data = as_table(part.image_url).url end
  return type(data) == "string" and #data or 0
end

-- What a list of messages or parts can cost beyond a token for each byte. A large image costs less.
local function surcharge(parts)
  local tokens = 0
  for key, value in pairs(as_table(parts)) do
    local part = as_table(value)
    local kind = part.role and "message" or part.type
    if type(key) ~= "number" or is_set(part.audio) then
      return math.huge
    elseif IMAGE_PARTS[kind] then
      tokens = tokens + IMAGE_TOKENS - image_bytes(part)
    elseif TEXT_PARTS[part.type or kind] then
      tokens = tokens + surcharge(part.content) + surcharge(part.output)
    elseif kind or part.id then
      return math.huge -- a document, a sound, or something that the provider has stored
    else
      tokens = tokens + surcharge(part.content)
    end
  end
  return tokens
end

local function input_tokens(request, bytes)
  if is_set(request.previous_response_id) or is_set(request.conversation) then
    return CONTEXT_TOKENS
  end
  local tokens = HIDDEN_PROMPT_TOKENS + bytes
  for _, name in ipairs({ "system", "instructions", "messages", "input" }) do
    tokens = tokens + surcharge(request[name])
  end
  return math.min(tokens, CONTEXT_TOKENS)
end

local function count(request, name)
  local value = request[name]
  if value == nil or value == json.null then return nil end
  if type(value) ~= "number" or value < 1 or value > MAX_COUNT or value % 1 ~= 0 then
    refuse(400, name .. " must be a whole number from 1 to " .. MAX_COUNT .. ".")
  end
  return value
end

-- Encoding the request again would reorder its schemas' keys and round its long numbers.
local function with_field(body, name, value)
  local rest = body:sub(body:find("{", 1, true) + 1)
  return '{"' .. name .. '":' .. value .. "," .. rest
end

-- Returns the output limit of one choice, and a body that states it.
local function limit_output(request, body, names)
  local limit = 0
  for _, name in ipairs(names) do limit = math.max(limit, count(request, name) or 0) end
  if limit > 0 or #names == 0 then return limit, body end
  if request[names[1]] == json.null then
    refuse(400, "Give " .. names[1] .. " a number, or leave it out.")
  end
  return DEFAULT_OUTPUT_TOKENS, with_field(body, names[1], DEFAULT_OUTPUT_TOKENS)
end

local function estimate(method, path, user, body)
  -- A rule skips a request that lacks its key.
  if type(user) ~= "string" or #user > 128 or not user:find("^[%w._@+|:-]+$") then
    refuse(401, "Send one x-user header with the user's name.")
  end
  if method ~= "POST" or not OUTPUT_LIMITS[path] then
    refuse(404, "POST to /v1/chat/completions, /v1/responses, /v1/messages or /v1/embeddings.")
  end
  local request = parse(body)
  local limit, limited_body = limit_output(request, body, OUTPUT_LIMITS[path])
  local result = {
    input = input_tokens(request, #body),
    output = limit * (count(request, "n") or 1),
    body = limited_body,
    hides_usage = false,
  }
  -- A chat stream reports its usage only on request.
  local is_chat_stream = path == "/v1/chat/completions" and request.stream == true
  if is_chat_stream and request.stream_options == nil then
    result.body = with_field(result.body, "stream_options", '{"include_usage":true}')
    result.hides_usage = true
  end
  return result
end

-- Returns {input, output, body, hides_usage} to forward, or {status, body} to refuse.
-- An unexpected error refuses too, since Envoy would otherwise forward the request.
return function(method, path, user, body)
  local is_priced, result = pcall(estimate, method, path, user, body)
  if is_priced then return result end
  if type(result) ~= "table" then result = { status = 500, message = result } end
  local reason = { type = "invalid_request_error", message = result.message }
  return { status = result.status, body = json.encode({ type = "error", error = reason }) }
end
