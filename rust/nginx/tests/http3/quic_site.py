"""An nginx that serves HTTP/3, a client for it, and an upstream that answers when it is told to."""

import asyncio
import contextlib
import json
import os
import re
import socket
import ssl
import subprocess
import tempfile
import unittest
from dataclasses import dataclass
from pathlib import Path

from aioquic.asyncio import QuicConnectionProtocol
from aioquic.h3.connection import H3_ALPN, ErrorCode, H3Connection
from aioquic.h3.events import HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection

PATIENCE_S = 60


class Client(QuicConnectionProtocol):
    """One connection. A request is known by its stream's number."""

    def __init__(self, quic):
        super().__init__(quic)
        self.quic = quic
        self.http = H3Connection(quic)
        self.responses = {}

    def quic_event_received(self, event):
        for part in self.http.handle_event(event):
            if isinstance(part, HeadersReceived):
                headers = {name.decode(): value.decode() for name, value in part.headers}
                self.responses[part.stream_id].set_result(headers)

    def send(self, path, body=b"", headers=(), ends=True):
        stream = self.quic.get_next_available_stream_id()
        self.responses[stream] = asyncio.get_running_loop().create_future()
        method = "POST" if body else "GET"
        head = [(":method", method), (":scheme", "https"), (":authority", "test"), (":path", path)]
        encoded = [(name.encode(), value.encode()) for name, value in [*head, *headers]]
        self.http.send_headers(stream, encoded, end_stream=not body)
        if body:
            self.http.send_data(stream, body, end_stream=ends)
        self.transmit()
        return stream

    def cancel(self, stream):
        """As RFC 9114, 4.1.1 has it, for a request that was sent in full."""
        self.quic.stop_stream(stream, ErrorCode.H3_REQUEST_CANCELLED)
        self.transmit()

    async def headers(self, stream):
        return await asyncio.wait_for(self.responses[stream], PATIENCE_S)

    async def status(self, stream):
        return int((await self.headers(stream))[":status"])

    async def get(self, path, **options):
        return await self.status(self.send(path, **options))


@dataclass
class Running:
    """A request that has reached the upstream."""

    path: str
    body: bytes
    writer: asyncio.StreamWriter

    def finish(self, headers=""):
        self.writer.write(f"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n{headers}\r\n".encode())
        self.writer.close()


class Site(unittest.IsolatedAsyncioTestCase):
    async def start(self, http, server):
        """Starts nginx with more lines for these two contexts. `localhost` is the upstream."""
        asyncio.get_running_loop().set_debug(False)
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="gabion-h3-")))
        self.arrivals = asyncio.Queue()
        self.accepted = self.enterContext(contextlib.ExitStack())
        upstream = await asyncio.start_server(self.accept, "127.0.0.1", 0)
        self.addCleanup(upstream.close)
        certify = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=test"
        subprocess.run(certify.split(), cwd=self.folder, check=True, capture_output=True)
        with socket.socket(type=socket.SOCK_DGRAM) as reserved:
            reserved.bind(("127.0.0.1", 0))
            self.port = reserved.getsockname()[1]
        self.configure(upstream.sockets[0].getsockname()[1], http, server)
        self.nginx = subprocess.Popen(
            [os.environ["NGINX_BINARY"], "-e", "error.log", "-p", self.folder, "-c", "nginx.conf"])
        self.addCleanup(self.stop)
        async with asyncio.timeout(PATIENCE_S):
            while not (self.folder / "nginx.pid").exists():
                self.assertIsNone(self.nginx.poll())
                await asyncio.sleep(0.01)
        return await self.connect()

    def configure(self, upstream, http, server):
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        (self.folder / "nginx.conf").write_text(f"""
            load_module "{os.environ["NGINX_MODULE"]}";
            daemon off; user root; worker_processes 2; pid nginx.pid; error_log error.log info;
            events {{}}
            http {{
                {" ".join(f"{kind}_temp_path {kind};" for kind in kinds)}
                access_log access.log; keepalive_timeout 1h; proxy_read_timeout 1h;
                upstream localhost {{ server 127.0.0.1:{upstream}; }}
                gabion_limit_zone zone=z:1m; {http}
                server {{
                    listen 127.0.0.1:{self.port} quic reuseport;
                    ssl_certificate cert; ssl_certificate_key key; {server}
                }}
                server {{
                    listen unix:{self.folder}/status;
                    location / {{ gabion_status; access_log off; }}
                }}
            }}""")

    def stop(self):
        self.nginx.terminate()
        self.nginx.wait(PATIENCE_S)
        log = (self.folder / "error.log").read_text()
        self.assertEqual(re.findall(r".*\[(?:crit|alert|emerg)\].*", log), [])

    async def connect(self):
        config = QuicConfiguration(
            alpn_protocols=H3_ALPN, verify_mode=ssl.CERT_NONE, idle_timeout=3600)
        transport, client = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: Client(QuicConnection(configuration=config)), local_addr=("127.0.0.1", 0))
        self.addCleanup(transport.close)
        self.addAsyncCleanup(client.wait_closed)
        self.addCleanup(client.close)
        client.connect(("127.0.0.1", self.port))
        await asyncio.wait_for(client.wait_connected(), PATIENCE_S)
        return client

    async def accept(self, reader, writer):
        self.accepted.callback(writer.close)
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        length = re.search(r"(?i)content-length: (\d+)", head)
        body = await reader.readexactly(int(length[1]) if length else 0)
        self.arrivals.put_nowait(Running(head.split()[1], body, writer))

    async def arrival(self, path):
        """Waits for the upstream's next request, which must have this path."""
        running = await asyncio.wait_for(self.arrivals.get(), PATIENCE_S)
        self.assertEqual(running.path, path)
        return running

    async def rule(self, name):
        reader, writer = await asyncio.open_unix_connection(self.folder / "status")
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        zones = json.loads((await reader.read()).partition(b"\r\n\r\n")[2])["zones"]
        writer.close()
        return next(rule for zone in zones for rule in zone["rules"] if rule["name"] == name)

    async def waiting(self, count):
        """Waits until the rule q has this many waiters."""
        async with asyncio.timeout(PATIENCE_S):
            while (await self.rule("q"))["queue"]["waiting"] != count:
                await asyncio.sleep(0.01)

    async def ended(self, count):
        """Waits until nginx has logged this many requests."""
        async with asyncio.timeout(PATIENCE_S):
            while (self.folder / "access.log").read_text().count("\n") != count:
                await asyncio.sleep(0.01)
