-- Reads the usage in a provider's response. Both proxies use this file.
local json = require("cjson.safe")

local MAX_JSON_BYTES = 128 * 1024 * 1024 -- a larger response passes unread
local COUNTS = {
  "prompt_tokens", "completion_tokens", "input_tokens", "output_tokens",
  "cache_creation_input_tokens", "cache_read_input_tokens",
}
local OPENING_EVENTS = {
  ["keepalive"] = true,
  ["ping"] = true,
  ["response.created"] = true,
  ["response.in_progress"] = true,
}
local FINAL_EVENTS = {
  ["message_delta"] = true,
  ["response.completed"] = true,
  ["response.incomplete"] = true,
  ["response.failed"] = true,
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

-- An error before any output is free, as it would be with an error status.
local function read_opening(stream, event)
  stream.has_begun = not OPENING_EVENTS[event.type]
  if event.type == "error" or type(as_table(event.response or event).error) == "table" then
    stream.total = { input = 0, output = 0 }
  end
end

-- Returns whether the client should get the line.
local function read_line(stream, line)
  local data = line:match("^data:%s*(.*)")
  if not data then return true end
  if not stream.has_begun then read_opening(stream, as_table(json.decode(data))) end
  -- Usage beside a choice can be a running count, so it is final only in the last event.
  if stream.follows_usage and data:find("^%[DONE%]") then stream.total = totals(stream.counts) end
  stream.follows_usage = false
  if not data:find('"usage"%s*:%s*{') then return true end
  local event = as_table(json.decode(data))
  local report = as_table(event.message or event.response or event).usage
  if type(report) ~= "table" then return true end
  merge(stream.counts, report)
  stream.follows_usage = true
  local ends_chat = event.choices and #as_table(event.choices) == 0
  if ends_chat or FINAL_EVENTS[event.type] then stream.total = totals(stream.counts) end
  -- A client that did not ask for the usage expects a choice in every event.
  return not (ends_chat and stream.hides_usage)
end

local function can_hold_usage(start)
  return ("data:"):find(start, 1, true) == 1 or start:find("^data:%s*$") or start:find("^data:%s*{")
end

-- Other lines pass at once, since a response need not end in a newline.
local function read_events(stream, bytes)
  local lines = {}
  for piece in bytes:gmatch("[^\n]*\n?") do
    if piece ~= "" then table.insert(stream.pending, piece) end
    local is_held = piece == "" or can_hold_usage(stream.pending[1])
    if not is_held then table.insert(lines, piece) end
    if piece:sub(-1) == "\n" then
      local line = table.concat(stream.pending)
      stream.pending = {}
      if read_line(stream, line) and is_held then table.insert(lines, line) end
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
    has_begun = false,
    follows_usage = false,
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
