"""A TCP relay in front of gabiond, which counts connections and can close or ignore them."""

import select
import socket
import socketserver
import threading
from contextlib import suppress


class Handler(socketserver.BaseRequestHandler):
    def handle(self):
        relay = self.server
        relay.connections += 1
        with suppress(OSError), socket.create_connection(relay.target) as gabiond:
            while True:
                [source, *_], _, _ = select.select([self.request, gabiond], [], [])
                data = source.recv(65536)
                if not data:
                    return
                if source is gabiond and relay.closes_at_next_answer:
                    relay.closes_at_next_answer = False
                    return
                elif source is gabiond:
                    self.request.sendall(data)
                elif relay.closes_at_next_call:
                    relay.closes_at_next_call = False
                    return
                elif not relay.is_silent:
                    gabiond.sendall(data)


class Relay(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, site, gabiond):
        super().__init__(("127.0.0.1", 0), Handler)
        self.target = gabiond.ports["json"].split(":")
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.connections = 0
        self.closes_at_next_call = False
        self.closes_at_next_answer = False
        self.is_silent = False
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()
        site.callback(self.server_close)
        site.callback(self.shutdown)
