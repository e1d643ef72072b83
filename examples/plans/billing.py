#!/usr/bin/env python3
"""A stand-in for a billing system: billing.py TOKEN_FILE [PORT].

GET /plans lists each customer's plan as CSV, and PUT /plans/CUSTOMER changes one.
"""

import csv
import hashlib
import hmac
import io
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

TOKEN = Path(sys.argv[1]).read_text().strip()
PLANS = {"acme": "pro", "globex": "5000r/d", "initech": "suspended"}


class Billing(BaseHTTPRequestHandler):
    def answer(self, status: int, body: bytes = b"", etag: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Type", "text/csv")
        # Without a length, Gabion could not tell a whole list from a truncated one.
        self.send_header("Content-Length", str(len(body)))
        if etag:
            self.send_header("ETag", etag)
        self.end_headers()
        self.wfile.write(body)

    def is_authorised(self) -> bool:
        given = self.headers.get("Authorization", "")
        return hmac.compare_digest(given.encode(), f"Bearer {TOKEN}".encode())

    def do_GET(self) -> None:
        if not self.is_authorised():
            return self.answer(401)
        text = io.StringIO()
        csv.writer(text).writerows([("customer", "plan"), *PLANS.items()])
        body = text.getvalue().encode()
        etag = f'"{hashlib.sha256(body).hexdigest()}"'
        if self.headers.get("If-None-Match") == etag:
            return self.answer(304, etag=etag)
        self.answer(200, body, etag)

    def do_PUT(self) -> None:
        plan = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        if not self.is_authorised():
            return self.answer(401)
        PLANS[self.path.removeprefix("/plans/")] = plan.strip()
        self.answer(200)


server = HTTPServer(("127.0.0.1", int(sys.argv[2]) if len(sys.argv) > 2 else 8000), Billing)
print(f"listening on port {server.server_port}", flush=True)
server.serve_forever()
