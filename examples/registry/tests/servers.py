"""Runs a registry example and its upstream on loopback. tools/suites/registries sets the paths."""

import contextlib
import os
import re
import socket
import socketserver
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

EXAMPLES = Path(__file__).resolve().parents[2]
HOST = "127.0.0.1"
TIMEOUT_SECONDS = 300


def prerequisite(name: str) -> Path:
    if not os.environ.get(name):
        raise RuntimeError(f"{name} is not set: run ./tools/suite registries")
    return Path(os.environ[name]).resolve(strict=True)


class Servers:
    """Servers that share a temporary folder, and run until `stack` closes."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.folder.chmod(0o755)

    def reserve_port(self) -> int:
        """While this socket is bound, only a server that asks for the port can get it."""
        holder = self.stack.enter_context(socket.socket())
        holder.bind((HOST, 0))
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return int(holder.getsockname()[1])

    def start(self, port: int, *command: str | Path) -> None:
        """Returns once the program listens on `port`."""
        log = self.folder / f"{Path(command[0]).name}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                command, cwd=self.folder, env={"PATH": os.defpath}, stdout=output, stderr=output
            )
        self.stack.enter_context(process)
        self.stack.callback(process.terminate)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(ConnectionError), socket.create_connection((HOST, port)):
                return
            time.sleep(0.01)
        raise RuntimeError(f"{command[0]} did not start: {log.read_text()}")

    def serve(self, handler: type[socketserver.BaseRequestHandler]) -> int:
        """Starts a server in this process, and returns its port."""
        server = self.stack.enter_context(socketserver.ThreadingTCPServer((HOST, 0), handler))
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever).start()
        self.stack.callback(server.shutdown)
        return server.server_address[1]

    def docker_registry(self) -> int:
        """Starts an empty registry, and returns its port."""
        port = self.reserve_port()
        (self.folder / "registry.yaml").write_text(
            f"version: 0.1\nhttp: {{addr: '{HOST}:{port}'}}\n"
            f"storage: {{filesystem: {{rootdirectory: '{self.folder}/blobs'}}}}\n"
        )
        self.start(port, prerequisite("REGISTRY_BINARY"), "serve", "registry.yaml")
        return port

    def example(self, name: str, upstream: int, edits: Mapping[str, str] = {}) -> dict[str, str]:
        """Starts the example in front of `upstream`, and returns the address of each proxy."""
        ports = defaultdict(self.reserve_port, upstream=upstream)
        files = {
            path.name: path.read_text() for path in (EXAMPLES / name).iterdir() if path.is_file()
        }
        # A busy machine must not make Envoy fail open.
        for old, new in {"timeout: 0.25s": "timeout: 120s", **edits}.items():
            assert any(old in text for text in files.values()), f"the example has no {old!r}"
            files = {file: text.replace(old, new) for file, text in files.items()}
        for file, text in files.items():
            text = re.sub(r"\d+(;? # port: (\S+))", lambda at: f"{ports[at[2]]}{at[1]}", text)
            (self.folder / file).write_text(text)
        (self.folder / "modules").mkdir()
        (self.folder / "modules/ngx_http_gabion_module.so").symlink_to(prerequisite("NGINX_MODULE"))
        gabiond = prerequisite("GABIOND")
        subprocess.run([gabiond, "keygen", self.folder], check=True, capture_output=True)
        self.start(ports["gabiond"], gabiond, "gabiond.yaml")
        options = ["-p", str(self.folder), "-e", "stderr", "-c", "nginx.conf"]
        self.start(ports["nginx"], prerequisite("NGINX_BINARY"), *options)
        options = ["-c", "envoy.yaml", "--concurrency", "2", "--disable-hot-restart"]
        self.start(ports["envoy"], prerequisite("ENVOY_BINARY"), *options)
        return {proxy: f"{HOST}:{ports[proxy]}" for proxy in ("nginx", "envoy")}
