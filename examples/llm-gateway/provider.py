#!/usr/bin/env python3
"""A stand-in for an LLM provider: provider.py [PORT].

POST /v1/chat/completions takes `messages`, `max_tokens` and `stream`. A word is a token, every
answer has `max_tokens` of them, and it takes a second.
"""

import json
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Provider(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        prompt = sum(len(message["content"].split()) for message in request["messages"])
        usage = {"prompt_tokens": prompt, "completion_tokens": request.get("max_tokens", 100)}
        if request.get("stream"):
            self.stream(usage)
        else:
            self.complete(usage)

    def complete(self, usage: dict[str, int]) -> None:
        time.sleep(1)
        body = json.dumps({"choices": [{"message": {"content": "Hello."}}], "usage": usage})
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body) + 1))
        self.send_header("X-Input-Tokens", str(usage["prompt_tokens"]))
        self.send_header("X-Output-Tokens", str(usage["completion_tokens"]))
        self.end_headers()
        self.wfile.write(f"{body}\n".encode())

    def stream(self, usage: dict[str, int]) -> None:
        """The usage is known only at the end, so it is in the last event and in no header."""
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        for text in ("Hel", "lo."):
            self.send_event(json.dumps({"choices": [{"delta": {"content": text}}]}))
            time.sleep(0.5)
        self.send_event(json.dumps({"choices": [], "usage": usage}))
        self.send_event("[DONE]")

    def send_event(self, data: str) -> None:
        self.wfile.write(f"data: {data}\n\n".encode())


server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1]) if sys.argv[1:] else 3000), Provider)
print(f"listening on port {server.server_port}", flush=True)
server.serve_forever()
