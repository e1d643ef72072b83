-- Reads the usage in a provider's response. Both proxies use this file.
local json = require("cjson.safe")

local MAX_JSON_BYTES = 128 * 1024 * 1024 -- a larger response passes unread
local COUNTS = {
  "prompt_tokens", "completion_tokens", "input_tokens", "output_tokens",
  "cache_creation_input_tokens", "cache_read_input_tokens",
}

local function as_table(value)
  return type(value) == "table" and value or {}
end

local function merge(counts, report)
  for _, name in ipairs(COUNTS) do
    local count = as_table(report)[name]
    if type(count) == "number" then counts[name] = count end
  end
end

-- Anthropic counts cached tokens apart from the input, and OpenAI within it.
local function totals(counts)
  local cached = (counts.cache_creation_input_tokens or 0) + (counts.cache_read_input_tokens or 0)
  return {
    input = counts.prompt_tokens or counts.input_tokens and counts.input_tokens + cached,
    output = counts.completion_tokens or counts.output_tokens,
  }
end

-- Returns whether the client should get the line.
local function read_line(stream, line)
  if not line:find('^data:.*"usage"%s*:%s*{') then return true end
  local event = as_table(json.decode(line:sub(#"data:" + 1)))
  local response = as_table(event.message or event.response or event)
  merge(stream.counts, response.usage)
  local ends_chat = event.choices and #as_table(event.choices) == 0
  if ends_chat or event.type == "message_delta"
      or event.type == "response.completed" or event.type == "response.incomplete" then
    stream.total = totals(stream.counts)
  end
  -- A client that did not ask for the usage expects a choice in every event.
  return not (ends_chat and stream.hides_usage)
end

local function read_events(stream, bytes)
  local lines = {}
  for text, newline in bytes:gmatch("([^\n]*)(\n?)") do
    table.insert(stream.pending, text .. newline)
    if newline ~= "" then
      local line = table.concat(stream.pending)
      stream.pending = {}
      if read_line(stream, line) then table.insert(lines, line) end
    end
  end
  return table.concat(lines)
end

local usage = {}

-- Starts to read a response. Its `total` gets `input` and `output` once they are final.
function usage.start(content_type, hides_usage)
  return {
    is_stream = (content_type or ""):find("^text/event%-stream") ~= nil,
    hides_usage = hides_usage,
    pending = {},
    bytes = 0,
    counts = {},
    total = {},
  }
end

-- Reads the next bytes, and returns those to pass on.
function usage.read(response, bytes)
  if response.is_stream then return read_events(response, bytes) end
  response.bytes = response.bytes + #bytes
  if response.bytes <= MAX_JSON_BYTES then table.insert(response.pending, bytes) end
  return bytes
end

function usage.finish(response)
  if response.is_stream or response.bytes > MAX_JSON_BYTES then return end
  local body = as_table(json.decode(table.concat(response.pending)))
  if body.data then response.counts.completion_tokens = 0 end -- embeddings
  merge(response.counts, body.usage)
  response.total = totals(response.counts)
end

return usage
