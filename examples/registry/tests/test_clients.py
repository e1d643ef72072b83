"""Runs skopeo and npm through nginx and Envoy, in this example and in virtual-registries."""

import base64
import contextlib
import gzip
import hashlib
import json
import os
import random
import socket
import socketserver
import subprocess
import tempfile
import threading
import time
import unittest
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from servers import HOST, TIMEOUT_SECONDS, Servers

BOTH_EXAMPLES = ("registry", "virtual-registries")
MEGABYTE = 1_000_000
# By default, Envoy waits 15 seconds for a whole response, and nginx 60 for its next bytes.
SILENCE_SECONDS = 65
NPM_PATH = "/api/v4/virtual_registries/packages/npm/42/"


def write_image(folder: Path, layer_sizes: list[int]) -> list[str]:
    """Writes an OCI image whose content follows from its name, and returns its layers' hashes."""
    (folder / "blobs/sha256").mkdir(parents=True)

    def blob(kind: str, content: bytes) -> dict:
        name = hashlib.sha256(content).hexdigest()
        (folder / "blobs/sha256" / name).write_bytes(content)
        media_type = f"application/vnd.oci.image.{kind}"
        return {"mediaType": media_type, "digest": f"sha256:{name}", "size": len(content)}

    draw = random.Random(folder.name)
    contents = [draw.randbytes(size) for size in layer_sizes]
    layers = [blob("layer.v1.tar+gzip", gzip.compress(content, 0)) for content in contents]
    ids = [f"sha256:{hashlib.sha256(content).hexdigest()}" for content in contents]
    system = {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": ids}}
    config = blob("config.v1+json", json.dumps(system).encode())
    manifest = {"schemaVersion": 2, "config": config, "layers": layers}
    manifests = [blob("manifest.v1+json", json.dumps(manifest).encode())]
    (folder / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": manifests}))
    (folder / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    return [layer["digest"].removeprefix("sha256:") for layer in layers]


def slow_relay(registry: int, slow_layers: list[str]) -> type[socketserver.BaseRequestHandler]:
    """A registry that is silent for a while before it stores or serves one of these layers."""

    def copy(source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                line = data.partition(b"\r\n")[0].decode("latin-1")
                if line.startswith(("GET ", "PUT ")) and any(map(line.count, slow_layers)):
                    time.sleep(SILENCE_SECONDS)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    class Relay(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection((HOST, registry)) as upstream:
                threading.Thread(target=copy, args=(self.request, upstream), daemon=True).start()
                copy(upstream, self.request)

    return Relay


def npm_registry(files: dict[str, bytes]) -> type[BaseHTTPRequestHandler]:
    """Keeps each published file in `files`, under its path exactly as that was sent."""

    class Registry(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            package = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            for name, tarball in package.pop("_attachments").items():
                files[f"{NPM_PATH}{package['name']}/-/{name}"] = base64.b64decode(tarball["data"])
            files[self.path] = json.dumps(package).encode()
            self.answer(201, b"{}")

        def do_GET(self) -> None:
            self.answer(200 if self.path in files else 404, files.get(self.path, b"{}"))

        def answer(self, status: int, body: bytes) -> None:
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            pass

    return Registry


class Clients(unittest.TestCase):
    def setUp(self) -> None:
        self.stack = self.enterContext(contextlib.ExitStack())
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def proxies(self, upstream: int, *examples: str) -> dict[str, str]:
        """The address of each proxy of these examples, by a name that a repository can have."""
        return {
            f"{example}-{proxy}": address
            for example in examples
            for proxy, address in Servers(self.stack).example(example, upstream).items()
        }

    def run_client(self, *command: str | Path) -> None:
        # The last variable keeps skopeo's cache in HOME, even for root.
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.folder),
            "_CONTAINERS_ROOTLESS_UID": "1000",
        }
        client = subprocess.run(
            command,
            cwd=self.folder,
            env=environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )
        self.assertEqual(client.returncode, 0, client.stderr)

    def copy(self, source: str, target: str) -> None:
        options = ["--insecure-policy", "--src-tls-verify=false", "--dest-tls-verify=false"]
        self.run_client("skopeo", "copy", *options, source, target)

    def push(self, address: str, image: str) -> None:
        self.copy(f"oci:{image}", f"docker://{address}/{image}")

    def pull(self, address: str, image: str) -> None:
        self.copy(f"docker://{address}/{image}", f"oci:{image}-pulled")
        # A blob's name is its hash, which skopeo checks.
        pushed = os.listdir(self.folder / image / "blobs/sha256")
        self.assertCountEqual(os.listdir(self.folder / f"{image}-pulled/blobs/sha256"), pushed)

    def ask(self, address: str, method: str, path: str, headers: Mapping[str, str] = {}):
        connection = HTTPConnection(address, timeout=TIMEOUT_SECONDS)
        self.addCleanup(connection.close)
        connection.request(method, path, headers=headers)
        return connection.getresponse()

    def test_skopeo_pushes_and_pulls_large_layers(self) -> None:
        registry = Servers(self.stack).docker_registry()
        for name, address in self.proxies(registry, *BOTH_EXAMPLES).items():
            with self.subTest(name):
                write_image(self.folder / name, [200 * MEGABYTE, 3 * MEGABYTE, 1000, 1000])
                self.push(address, name)
                self.pull(address, name)

    def test_the_readme_s_burst_holds_a_push_of_the_most_layers(self) -> None:
        registry = Servers(self.stack).docker_registry()
        # Without a refill, the result is the same on a machine of any speed.
        edits = {"per_ip_rps = 50.0": "per_ip_rps = 0.001", "burst = 100": "burst = 700"}
        for proxy in ("nginx", "envoy"):
            with self.subTest(proxy):
                write_image(self.folder / proxy, [1000] * 127)
                self.push(Servers(self.stack).example("registry", registry, edits)[proxy], proxy)

    def test_skopeo_outlasts_a_registry_that_is_silent_for_a_minute(self) -> None:
        registry = Servers(self.stack).docker_registry()
        slow_layers: list[str] = []
        relay = Servers(self.stack).serve(slow_relay(registry, slow_layers))
        transfers = {}
        with ThreadPoolExecutor(8) as pool:
            for name, address in self.proxies(relay, *BOTH_EXAMPLES).items():
                slow_layers += write_image(self.folder / f"{name}-up", [1000])
                slow_layers += write_image(self.folder / f"{name}-down", [1000])
                self.push(f"{HOST}:{registry}", f"{name}-down")
                transfers[name, "push"] = pool.submit(self.push, address, f"{name}-up")
                transfers[name, "pull"] = pool.submit(self.pull, address, f"{name}-down")
            last_start = time.monotonic()
        for case, transfer in transfers.items():
            with self.subTest(case):
                transfer.result()
        self.assertGreater(time.monotonic() - last_start, 60)

    def test_a_denied_pull_waits_and_then_succeeds(self) -> None:
        registry = Servers(self.stack).docker_registry()
        edits = {"per_ip_rps = 50.0": "per_ip_rps = 0.5", "burst = 100": "burst = 2"}
        for proxy in ("nginx", "envoy"):
            with self.subTest(proxy):
                address = Servers(self.stack).example("registry", registry, edits)[proxy]
                write_image(self.folder / proxy, [1000, 1000])
                self.push(f"{HOST}:{registry}", proxy)
                start = time.monotonic()
                self.pull(address, proxy)
                # The version check, the manifest and three blobs are three more than the burst.
                self.assertGreater(time.monotonic() - start, 5)

    def test_an_upload_continues_at_the_address_that_the_client_used(self) -> None:
        registry = Servers(self.stack).docker_registry()
        behind_a_balancer = {"Host": "registry.example:5443", "X-Forwarded-Proto": "https"}
        for name, address in self.proxies(registry, *BOTH_EXAMPLES).items():
            cases = {f"http://{address}": {}, "https://registry.example:5443": behind_a_balancer}
            for origin, headers in cases.items():
                with self.subTest((name, origin)):
                    response = self.ask(address, "POST", "/v2/app/blobs/uploads/", headers)
                    self.assertEqual(response.headers["Location"].partition("/v2/")[0], origin)

    def test_npm_publishes_and_installs_a_large_scoped_package(self) -> None:
        files: dict[str, bytes] = {}
        registry = Servers(self.stack).serve(npm_registry(files))
        content = random.Random(1).randbytes(20 * MEGABYTE)
        for name, address in self.proxies(registry, "virtual-registries").items():
            with self.subTest(name):
                package = {"name": f"@acme/{name}", "version": "1.0.0"}
                (self.folder / name).mkdir()
                (self.folder / name / "package.json").write_text(json.dumps(package))
                (self.folder / name / "data").write_bytes(content)
                (self.folder / ".npmrc").write_text(
                    f"registry=http://{address}{NPM_PATH}\n//{address}{NPM_PATH}:_authToken=none\n"
                    "audit=false\nupdate-notifier=false\n"
                )
                self.run_client("npm", "publish", f"./{name}")
                self.assertIn(f"{NPM_PATH}@acme%2f{name}", list(files))
                self.run_client("npm", "install", "--prefix", f"{name}-app", package["name"])
                installed = self.folder / f"{name}-app/node_modules/@acme/{name}/data"
                self.assertTrue(installed.read_bytes() == content)

    def test_an_escaped_slash_does_not_make_another_path_a_package_path(self) -> None:
        registry = Servers(self.stack).serve(npm_registry({}))
        proxies = Servers(self.stack).example("virtual-registries", registry)
        for parent in ("..%2f..%2f", "%2e%2E%2F.%2e%2F", "%2f../%2f../"):
            with self.subTest(parent):
                path = f"/api/v4/virtual_registries/packages/{parent}projects"
                rule = self.ask(proxies["nginx"], "GET", path).headers["RateLimit-Name"]
                self.assertEqual(rule, "throttle_unauthenticated")
                self.assertEqual(self.ask(proxies["envoy"], "GET", path).status, 400)
