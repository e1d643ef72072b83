#!/usr/bin/env python3
"""A stand-in for OpenAI's and Anthropic's APIs: provider.py [PORT [SECONDS_PER_ANSWER]].

A token is up to eight letters, or any other byte but a space. An answer runs to the request's
output limit. GET /bill lists each request's `x-user`, input tokens and output tokens.

The header `x-fault` makes it fail. A status such as `503` is not billed. These are billed in full:
`stall` never answers, and `stall N`, `error N`, `end N` and `drop N` stop a stream after N events.
`cut N` then sends an error without a newline.
Only `error 0` is free. `fail N` ends a responses stream with `response.failed` and its usage.
A chat stream with the option `continuous_usage_stats` has a running count beside each choice.
"""

import base64
import contextlib
import gzip
import json
import re
import struct
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

Json = dict[str, Any]

UNLIMITED_OUTPUT_TOKENS = 16_000
IMAGE_TOKENS = 1_500
STORED_TOKENS = 150_000  # a file or an earlier response
TOOL_PROMPT_TOKENS = 350
PREDEFINED_TOOL_TOKENS = 1_200
ERROR = {"type": "error", "error": {"type": "overloaded_error", "message": "Overloaded"}}
BILL: list[tuple[str, int, int]] = []


class Answer(NamedTuple):
    output_tokens: int
    body: Json
    events: list[Json | str]


def tokens(content: object) -> int:
    if isinstance(content, str):
        return len(re.findall(rb"[A-Za-z]{1,8}|[^ ]", content.encode()))
    if isinstance(content, list):
        return sum(map(tokens, content))
    if not isinstance(content, dict):
        return 0 if content is None else 1
    kind = content.get("type")
    keys = [key for key, value in content.items() if value is not None]
    if kind in ("image", "image_url", "input_image"):
        return IMAGE_TOKENS
    if kind == "document" and content["source"]["type"] in ("text", "content"):
        return tokens(content["source"].get("data")) + tokens(content["source"].get("content"))
    if kind in ("document", "file", "input_file", "item_reference") or keys == ["id"]:
        return STORED_TOKENS
    if kind == "tool_use":
        return tokens(json.dumps(content["input"], ensure_ascii=False))
    return sum(tokens(content.get(key)) for key in ("content", "text", "output", "arguments"))


def input_tokens(request: Json) -> int:
    count = sum(tokens(request.get(key)) for key in ("system", "instructions", "messages", "input"))
    if request.get("tools"):
        count += TOOL_PROMPT_TOKENS + tokens(json.dumps(request["tools"], ensure_ascii=False))
        kinds = [tool.get("type") or "custom" for tool in request["tools"]]
        count += PREDEFINED_TOOL_TOKENS * sum(kind not in ("function", "custom") for kind in kinds)
    if request.get("previous_response_id") or request.get("conversation"):
        count += STORED_TOKENS
    return count


def output_limit(request: Json, *names: str) -> int:
    limits = (int(request.get(name) or 0) for name in names)
    return next((limit for limit in limits if limit > 0), UNLIMITED_OUTPUT_TOKENS)


def pieces(length: int) -> list[str]:
    return ["word " * min(50, length - start) for start in range(0, length, 50)]


def chat(request: Json, prompt: int) -> Answer:
    length = output_limit(request, "max_completion_tokens", "max_tokens")
    indexes = range(int(request.get("n") or 1))
    output = length * len(indexes)
    usage = {
        "prompt_tokens": prompt,
        "completion_tokens": output,
        "total_tokens": prompt + output,
        "prompt_tokens_details": {"cached_tokens": prompt // 2},
        "completion_tokens_details": {"reasoning_tokens": output // 4},
    }
    head = {"id": "chatcmpl-1", "created": 1, "model": request["model"]}
    chunk = {**head, "object": "chat.completion.chunk"}
    options = request.get("stream_options") or {}
    reports_usage = options.get("include_usage")
    if reports_usage:
        chunk["usage"] = None
    events: list[Json] = []
    for delta in [{"role": "assistant"}, *({"content": text} for text in pieces(length)), {}]:
        choice = {"delta": delta, "finish_reason": None if delta else "stop"}
        events += [{**chunk, "choices": [{"index": index, **choice}]} for index in indexes]
    if options.get("continuous_usage_stats"):
        for sent, event in enumerate(events, 1):
            event["usage"] = {**usage, "completion_tokens": output * sent // len(events)}
    elif reports_usage:
        events.append({**chunk, "choices": [], "usage": usage})
    message = {"role": "assistant", "content": "word " * length}
    choices = [{"index": index, "message": message, "finish_reason": "stop"} for index in indexes]
    body = {**head, "object": "chat.completion", "choices": choices, "usage": usage}
    return Answer(output, body, [*events, "[DONE]"])


def responses(request: Json, prompt: int) -> Answer:
    output = output_limit(request, "max_output_tokens")
    usage = {
        "input_tokens": prompt,
        "output_tokens": output,
        "total_tokens": prompt + output,
        "input_tokens_details": {"cached_tokens": prompt // 2},
        "output_tokens_details": {"reasoning_tokens": output // 4},
    }
    head = {"id": "resp_1", "object": "response", "created_at": 1, "model": request["model"]}
    started: Json = {**head, "status": "in_progress", "output": [], "usage": None}
    part = {"type": "output_text", "text": "", "annotations": []}
    item = {"id": "msg_1", "type": "message", "role": "assistant", "content": []}
    whole_item = {**item, "content": [{**part, "text": "word " * output}]}
    body = {**head, "status": "completed", "output": [whole_item], "usage": usage}
    place = {"item_id": "msg_1", "output_index": 0, "content_index": 0}
    delta = {"type": "response.output_text.delta", "logprobs": [], **place}
    events: list[Json] = [
        {"type": "response.created", "response": started},
        {"type": "response.output_item.added", "output_index": 0, "item": item},
        {"type": "response.content_part.added", "part": part, **place},
        *({**delta, "delta": text} for text in pieces(output)),
        {"type": "response.output_item.done", "output_index": 0, "item": whole_item},
        {"type": "response.completed", "response": body},
    ]
    return Answer(output, body, [{**event, "sequence_number": n} for n, event in enumerate(events)])


def messages(request: Json, prompt: int) -> Answer:
    output = 0 if request.get("max_tokens") == 0 else output_limit(request, "max_tokens")
    cached = prompt // 3 if "cache_control" in request else 0
    usage = {
        "input_tokens": prompt - 2 * cached,
        "cache_creation_input_tokens": cached,
        "cache_read_input_tokens": cached,
        "output_tokens": 1,
    }
    head = {"id": "msg_1", "type": "message", "role": "assistant", "model": request["model"]}
    stop = {"stop_reason": "max_tokens", "stop_sequence": None}
    delta = {"type": "content_block_delta", "index": 0}
    events: list[Json | str] = [
        {"type": "message_start", "message": {**head, "content": [], "usage": usage}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "ping"},
        *({**delta, "delta": {"type": "text_delta", "text": text}} for text in pieces(output)),
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": stop, "usage": {"output_tokens": output}},
        {"type": "message_stop"},
    ]
    content = [{"type": "text", "text": "word " * output}]
    body = {**head, **stop, "content": content, "usage": {**usage, "output_tokens": output}}
    return Answer(output, body, events)


def embeddings(request: Json, prompt: int) -> Answer:
    count = 1 if isinstance(request["input"], str) else len(request["input"])
    vector: list[float] | str = [-0.012345678] * 1536
    if request.get("encoding_format") == "base64":
        vector = base64.b64encode(struct.pack("<1536f", *vector)).decode()
    data = [{"object": "embedding", "index": index, "embedding": vector} for index in range(count)]
    usage = {"prompt_tokens": prompt, "total_tokens": prompt}
    body = {"object": "list", "data": data, "model": request["model"], "usage": usage}
    return Answer(0, body, [])


APIS = {
    "/v1/chat/completions": chat,
    "/v1/responses": responses,
    "/v1/messages": messages,
    "/v1/embeddings": embeddings,
}


class Provider(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def log_message(self, format: str, *args: object) -> None:
        """The proxies log each request."""

    def do_GET(self) -> None:
        self.send_json(200, BILL)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        fault, _, position = self.headers.get("x-fault", "").partition(" ")
        if fault.isdigit():
            self.send_json(int(fault), ERROR)
            return
        try:
            request = json.loads(body)
            prompt = input_tokens(request)
            answer = APIS[self.path.partition("?")[0]](request, prompt)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            self.send_json(400, {"error": {"message": f"The provider got {error!r}."}})
            return
        is_opening = position == "0" or (position == "1" and "responses" in self.path)
        if not (fault == "error" and is_opening):
            BILL.append((self.headers.get("x-user", ""), prompt, answer.output_tokens))
        time.sleep(SECONDS_PER_ANSWER)
        if request.get("stream"):
            events = answer.events[: int(position) if position else None]
            if fault == "fail":
                failed = {**answer.body, "status": "failed", "error": ERROR["error"]}
                events.append({"type": "response.failed", "response": failed})
            self.send_events(events, fault)
        elif fault == "stall":
            self.rfile.read()
        else:
            self.send_json(200, answer.body)

    def send_json(self, status: int, value: object) -> None:
        body = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json; charset=utf-8")
        if "gzip" in self.headers.get("Accept-Encoding", ""):
            body = gzip.compress(body)
            self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def send_events(self, events: list[Json | str], fault: str) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream; charset=utf-8")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        if fault == "error":
            events.append({"error": ERROR["error"]} if "chat" in self.path else ERROR)
        for event in events:
            text = f"data: {event if isinstance(event, str) else json.dumps(event)}\n\n"
            if isinstance(event, dict) and "type" in event:
                text = f"event: {event['type']}\n{text}"
            # A network splits events anywhere.
            self.send_chunk(text[: len(text) // 2])
            self.send_chunk(text[len(text) // 2 :])
        if fault == "cut":
            self.send_chunk(json.dumps(ERROR))
        if fault == "stall":
            self.rfile.read()
        elif fault == "drop":
            self.close_connection = True
        else:
            time.sleep(0.02)  # the end can come after a client has acted on the last event
            self.send_chunk("")

    def send_chunk(self, text: str) -> None:
        self.wfile.write(f"{len(text):x}\r\n{text}\r\n".encode())


SECONDS_PER_ANSWER = float(sys.argv[2]) if sys.argv[2:] else 1
ThreadingHTTPServer.request_queue_size = 128
server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1]) if sys.argv[1:] else 3000), Provider)
print(f"listening on port {server.server_port}", flush=True)
server.serve_forever()
