#!/usr/bin/env python3
"""A stand-in application for the guides: app.py [PORT].

POST /login takes Basic authentication, and the password of every account is `secret`.
GET /reports/ takes a second. Every response says that it used 1,250 tokens.
"""

import base64
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class App(BaseHTTPRequestHandler):
    def answer(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-Tokens-Used", "1250")
        self.end_headers()
        self.wfile.write(body)

    def password(self) -> bytes:
        encoded = self.headers.get("Authorization", "").removeprefix("Basic ")
        try:
            return base64.b64decode(encoded).partition(b":")[2]
        except ValueError:
            return b""

    def do_GET(self) -> None:
        if self.path.startswith("/reports/"):
            time.sleep(1)
        self.answer(200, b"hello\n")

    def do_POST(self) -> None:
        if self.path.startswith("/login") and self.password() != b"secret":
            return self.answer(401, b"wrong password\n")
        self.answer(200, b"welcome\n")

    def log_message(self, format: str, *args: object) -> None:
        pass


server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1]) if len(sys.argv) > 1 else 3000), App)
print(f"listening on port {server.server_port}", flush=True)
server.serve_forever()
