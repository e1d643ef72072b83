#!/usr/bin/env python3
"""A stand-in for a service that warns customers: mailer.py TOKEN_FILE [PORT].

It takes Gabion's events, and prints a line for each mail that it would send.
"""

import hmac
import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

TOKEN = Path(sys.argv[1]).read_text().strip()
# Several members report one threshold. A real service keeps these ids in its database.
SEEN: set[str] = set()


class Mailer(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        given = self.headers.get("Authorization", "")
        if not hmac.compare_digest(given.encode(), f"Bearer {TOKEN}".encode()):
            return self.send_error(401)
        for event in json.loads(body):
            if event["type"] == "threshold_reached" and event["id"] not in SEEN:
                SEEN.add(event["id"])
                customer = event["key"].removeprefix("customer=")
                share = f"{event['threshold']}% of your {event['limit']} calls"
                print(f"mail to {customer}: you have used {share}", flush=True)
        # Until Gabion gets this answer, it posts the events again.
        self.send_response(204)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        """Leaves the terminal to the mails."""


server = HTTPServer(("127.0.0.1", int(sys.argv[2]) if len(sys.argv) > 2 else 8002), Mailer)
print(f"listening on port {server.server_port}", flush=True)
server.serve_forever()
