-- Finds a request's highest and likely costs, or refuses it. Both proxies use this file.
local json = require("cjson").new()
json.decode_invalid_numbers(false)

-- Set the first four to the highest values among your models.
local CONTEXT_TOKENS = 1100000
local IMAGE_TOKENS = 10000
local HIDDEN_PROMPT_TOKENS = 1000 -- what the provider adds, such as its instructions for tools
local TOOL_TOKENS = 3000 -- its definition of one tool, such as bash
local DEFAULT_OUTPUT_TOKENS = 4096
local MAX_COUNT = 1000000

-- Set these to what is typical of your traffic.
local LIKELY_BYTES_PER_TOKEN = 4
local LIKELY_IMAGE_TOKENS = 1500
local LIKELY_OPAQUE_TOKENS = 10000 -- all of a request's documents, sounds and stored items
local LIKELY_OUTPUT_TOKENS = 1000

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
  cache_control conversation diagnostics dimensions encoding_format frequency_penalty function_call
  functions include inference_geo input instructions logit_bias logprobs max_completion_tokens
  max_output_tokens max_tokens max_tool_calls messages metadata modalities model n output_config
  output_format parallel_tool_calls presence_penalty previous_response_id prompt_cache_key
  prompt_cache_options prompt_cache_retention reasoning reasoning_effort response_format
  safety_identifier seed service_tier speed stop stop_sequences store stream stream_options system
  temperature text thinking tool_choice tools top_k top_logprobs top_p truncation user verbosity
]]
local CUSTOM_TOOLS = set "function custom"
-- The provider defines these, and the client runs them.
local PREDEFINED_TOOLS = set [[
  apply_patch bash computer computer_use_preview local_shell memory text_editor
]]
local IMAGE_PARTS = set "image image_url input_image"
local TEXT_PARTS = set [[
  message text input_text output_text refusal thinking redacted_thinking tool_use tool_result
  function_call function_call_output custom_tool_call custom_tool_call_output
  apply_patch_call apply_patch_call_output local_shell_call local_shell_call_output
]]

local function refuse(status, message)
  error({ status = status, message = message })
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

local function closing_quote(text, at)
  repeat
    at = text:find('"', at + 1, true)
    local backslashes = 0
    while text:sub(at - backslashes - 1, at - backslashes - 1) == "\\" do
      backslashes = backslashes + 1
    end
  until backslashes % 2 == 0
  return at
end

local function strings_in_text(text)
  local count = 0
  local at = text:find('"', 1, true)
  while at do
    count = count + 1
    at = text:find('"', closing_quote(text, at) + 1, true)
  end
  return count
end

local function drop_nulls(parent)
  for key, child in pairs(parent) do
    if child == json.null then parent[key] = nil end
    if type(child) == "table" then drop_nulls(child) end
  end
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
  drop_nulls(request)
  for name, value in pairs(request) do
    if value and not FIELDS[name] then
      refuse(400, "The gateway cannot price the field " .. name .. ". Remove it.")
    end
  end
  for _, modality in pairs(as_table(request.modalities)) do
    if modality ~= "text" then refuse(400, "The gateway can price only the modality text.") end
  end
  return request
end

local function tool_tokens(tools)
  local tokens = 0
  for _, tool in pairs(as_table(tools)) do
    local kind = tostring(as_table(tool).type or "custom")
    local undated_kind = kind:gsub("_%d+$", "")
    if PREDEFINED_TOOLS[undated_kind] then
      tokens = tokens + TOOL_TOKENS
    elseif not CUSTOM_TOOLS[kind] then
      refuse(400, "The gateway cannot price the tool " .. kind .. ". Use function tools.")
    end
  end
  return tokens
end

local function string_bytes(value)
  if type(value) ~= "table" then return type(value) == "string" and #value or 0 end
  local bytes = 0
  for _, child in pairs(value) do bytes = bytes + string_bytes(child) end
  return bytes
end

local function image_bytes(part)
  local data = part.image_url
  if part.type == "image" then data = as_table(part.source).data end
  if part.type == "image_url" then data = as_table(part.image_url).url end
  return type(data) == "string" and #data or 0
end

-- For citations, the provider adds tokens to every sentence.
local function is_plain_document(part)
  local source = as_table(part.source).type
  return part.type == "document" and (source == "text" or source == "content")
      and not as_table(part.citations).enabled
end

-- Notes in `prompt` what a list of messages or parts holds besides text.
local function measure(prompt, parts)
  for key, value in pairs(as_table(parts)) do
    local part = as_table(value)
    local kind = part.role and "message" or part.type
    -- A part that declares tools is opaque, so only the refusal matters.
    tool_tokens(part.type == "tool_addition" and { as_table(part.tool).definition } or part.tools)
    if type(key) ~= "number" or part.audio then
      prompt.is_opaque = true
    elseif IMAGE_PARTS[kind] then
      prompt.images = prompt.images + 1
      prompt.text_bytes = prompt.text_bytes - image_bytes(part)
    elseif TEXT_PARTS[part.type or kind] or not (kind or part.id) then
      measure(prompt, part.content)
      measure(prompt, part.output)
    elseif not part.role and is_plain_document(part) then
      measure(prompt, part.source.content)
    else -- a file, a sound, or something that the provider has stored
      prompt.is_opaque = true
      prompt.text_bytes = prompt.text_bytes - string_bytes(part)
    end
  end
end

-- Returns the highest count and the likely one.
local function input_tokens(request, bytes)
  local is_follow_up = request.previous_response_id or request.conversation
  local prompt = { text_bytes = bytes, images = 0, is_opaque = is_follow_up }
  for _, name in ipairs({ "system", "instructions", "messages", "input" }) do
    measure(prompt, request[name])
  end
  local hidden = HIDDEN_PROMPT_TOKENS + tool_tokens(request.tools)
  local highest = hidden + prompt.text_bytes + prompt.images * IMAGE_TOKENS
  local likely = prompt.text_bytes / LIKELY_BYTES_PER_TOKEN + prompt.images * LIKELY_IMAGE_TOKENS
  if prompt.is_opaque then
    highest = CONTEXT_TOKENS
    likely = likely + LIKELY_OPAQUE_TOKENS
  end
  return math.min(highest, CONTEXT_TOKENS), math.min(math.ceil(likely), CONTEXT_TOKENS)
end

local function count(request, name, least)
  local value = request[name]
  if value == nil then return nil end
  if type(value) ~= "number" or value < least or value > MAX_COUNT or value % 1 ~= 0 then
    refuse(400, name .. " must be a whole number from " .. least .. " to " .. MAX_COUNT .. ".")
  end
  return value
end

-- Returns the positions just before and after the value of a top-level field, if it is there.
local function find_value(body, name)
  local at = body:find("{", 1, true)
  local depth = 1
  local before
  while depth > 0 do
    at = body:find('[%[%]{},"]', at + 1)
    local mark = body:sub(at, at)
    if mark == '"' then
      local last = closing_quote(body, at)
      local colon = depth == 1 and body:match("^%s*():", last + 1)
      if colon and json.decode(body:sub(at, last)) == name then before = colon end
      at = last
    elseif mark == "{" or mark == "[" then
      depth = depth + 1
    elseif before and depth == 1 then
      return before, at
    elseif mark ~= "," then
      depth = depth - 1
    end
  end
end

-- Encoding the request again would reorder its schemas' keys and round its long numbers.
local function with_field(body, name, value)
  local before, after = find_value(body, name)
  if before then return body:sub(1, before) .. json.encode(value) .. body:sub(after) end
  local rest = body:sub(body:find("{", 1, true) + 1)
  return '{"' .. name .. '":' .. json.encode(value) .. "," .. rest
end

-- Returns the output limit of one choice, and a body that states it.
local function limit_output(request, body, path)
  local names = OUTPUT_LIMITS[path]
  -- Anthropic takes 0, to fill its prompt cache. Others might read that as no limit.
  local least = path:find("^/v1/messages") and 0 or 1
  local limit
  for _, name in ipairs(names) do
    local own = count(request, name, least)
    if own then limit = math.max(limit or 0, own) end
  end
  if limit or #names == 0 then return limit or 0, body end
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
  local limit, limited_body = limit_output(request, body, path)
  local input, likely_input = input_tokens(request, #body)
  local choices = count(request, "n", 1) or 1
  local result = {
    estimates = {
      max_input = input,
      max_output = limit * choices,
      likely_total = likely_input + math.min(limit, LIKELY_OUTPUT_TOKENS) * choices,
    },
    body = limited_body,
    hides_usage = false,
  }
  -- A chat stream reports its usage only on request.
  local is_chat_stream = path == "/v1/chat/completions" and request.stream == true
  local options = as_table(request.stream_options)
  if is_chat_stream and not options.include_usage then
    options.include_usage = true
    result.body = with_field(result.body, "stream_options", options)
    result.hides_usage = true
  end
  return result
end

-- Returns {estimates, body, hides_usage} to forward, or {status, body} to refuse.
-- An unexpected error refuses too, since Envoy would otherwise forward the request.
return function(method, path, user, body)
  local is_priced, result = pcall(estimate, method, path, user, body)
  if is_priced then return result end
  if type(result) ~= "table" then result = { status = 500, message = result } end
  local reason = { type = "invalid_request_error", message = result.message }
  return { status = result.status, body = json.encode({ type = "error", error = reason }) }
end
