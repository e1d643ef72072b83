-- Forward auth for HAProxy: asks gabiond about each request. See haproxy.cfg.

-- The statuses that are not a verdict. They admit the request.
local NO_VERDICT = { [403] = true, [422] = true, [500] = true }
-- The headers of gabiond's response that are not passed on.
local OWN = { connection = true, ["content-length"] = true, date = true }
-- A member that takes longer gives no verdict. It is told so, and denies a queued request in time.
local TIMEOUT_SECONDS = 1
-- Per thread. With more, a burst keeps HAProxy too busy to finish its calls in time.
local OPEN_CALLS_MAX = 32
-- A request that waits for its turn looks this often, with pauses of up to this length.
local ATTEMPTS = 200
local PAUSE_MS = 100

-- This thread's calls: how many began, are open, may be open, and failed since the last response.
local calls = { begun = 0, open = 0, open_max = nil, failed = 0 }

local function end_turn(turn)
    if not turn.ended then
        turn.ended = true
        calls.open = calls.open - 1
    end
end

-- Returns a turn to call gabiond, or nothing and whether gabiond is failing.
-- HAProxy has about maxconn sockets for servers, and the calls take at most a quarter. Otherwise a
-- burst of HTTP/2 streams would use them all up, and be admitted as if gabiond were down.
local function await_turn()
    if not calls.open_max then
        local info = core.get_info()
        local share = info.Maxconn // info.Nbthread // 4
        calls.open_max = math.max(1, math.min(share, OPEN_CALLS_MAX))
    end
    for _ = 1, ATTEMPTS do
        if calls.open < calls.open_max then
            calls.open = calls.open + 1
            -- If the client aborts the action, the collector ends the turn along with its socket.
            return setmetatable({}, { __gc = end_turn })
        elseif calls.failed > calls.open_max then
            -- One stall of HAProxy can time out all open calls, so it takes more than that.
            return nil, true
        end
        core.msleep(math.random(PAUSE_MS))
    end
    return nil, false
end

-- Returns the address of each healthy server of the backend in turn, or nothing.
local function next_member(txn, backend)
    local healthy = {}
    for name, server in pairs(core.backends[backend].servers) do
        if txn.sf:srv_is_up(backend .. "/" .. name) == "1" then
            healthy[#healthy + 1] = server
        end
    end
    calls.begun = calls.begun + 1
    return #healthy > 0 and healthy[calls.begun % #healthy + 1]:get_addr() or nil
end

-- The request's X-Forwarded-For and then its peer. gabiond decides which hops to trust.
local function hops(txn)
    local all = {}
    for line = 1, txn.f:req_fhdr_cnt("x-forwarded-for") do
        all[line] = txn.sf:req_fhdr("x-forwarded-for", line)
    end
    all[#all + 1] = txn.sf:src()
    return table.concat(all, ",")
end

local function describe(txn, names)
    local lines = {
        "GET / HTTP/1.1",
        "host: gabiond",
        "connection: close",
        "gabion-timeout-ms: " .. math.floor(TIMEOUT_SECONDS * 1000),
        "x-forwarded-for: " .. hops(txn),
        "x-forwarded-method: " .. txn.sf:method(),
        "x-forwarded-host: " .. txn.sf:req_fhdr("host"),
        "x-forwarded-uri: " .. txn.sf:url(),
    }
    for name in names:gmatch("[^,]+") do
        lines[#lines + 1] = name .. ": " .. txn.sf:req_fhdr(name, 1)
    end
    return table.concat(lines, "\r\n") .. "\r\n\r\n"
end

-- Returns the status, headers and body of the response, or nothing.
local function call(address, request)
    local socket = core.tcp()
    socket:settimeout(TIMEOUT_SECONDS)
    local response
    if address and socket:connect(address) then
        socket:send(request)
        response = socket:receive("*a")
    end
    socket:close()
    local status, head, body = (response or ""):match("^HTTP/1%.%d (%d+)(.-\r\n)\r\n(.*)$")
    local headers = {}
    for name, value in (head or ""):gmatch("\n([^:]+): *([^\r]*)") do
        if not OWN[name:lower()] then
            headers[name] = { value }
        end
    end
    return tonumber(status or ""), headers, body
end

core.register_action("gabion", { "http-req" }, function(txn, backend, names)
    local turn, is_failing = await_turn()
    local status, headers, body
    if turn then
        status, headers, body = call(next_member(txn, backend), describe(txn, names))
        calls.failed = status and 0 or calls.failed + 1
        end_turn(turn)
    elseif not is_failing then
        txn:Warning("gabion: too many requests wait for a call, request refused")
        return txn:done({ status = 503 })
    end
    if status == 200 then
        txn:set_priv(headers)
    elseif not status or NO_VERDICT[status] then
        txn:Warning("gabion: no verdict (" .. (status or "no response") .. "), request admitted")
    else
        return txn:done({ status = status, headers = headers, body = body })
    end
    txn:set_var("txn.gabion_admitted", true)
end, 2)

core.register_action("gabion_headers", { "http-res" }, function(txn)
    for name, values in pairs(txn:get_priv() or {}) do
        txn.http:res_set_header(name, values[1])
    end
end)
