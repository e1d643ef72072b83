"""Starts the images that tools/suites/docker has built, and sees each deny a request."""

import contextlib
import http.client
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PATIENCE_S = 120


def docker(*arguments):
    return subprocess.check_output(["docker", *arguments], text=True).strip()


def image(name):
    return f"{os.environ['GABION_IMAGES']}/{name}:{os.environ['GABION_TAG']}"


def fetch(address, path="/", body=None):
    with contextlib.closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as client:
        client.request("POST" if body else "GET", path, body, {"x-user": "ann"})
        response = client.getresponse()
        return response.status, response.read()


def until(what, probe):
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        with contextlib.suppress(ConnectionError, FileNotFoundError):
            if found := probe():
                return found
        time.sleep(0.05)
    raise AssertionError(f"timed out waiting for {what}")


class Images(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="gabion-docker-")))

    def start(self, *arguments):
        """Runs a container, and returns the address of its port 8080."""
        container = docker("run", "--detach", "--publish", "127.0.0.1::8080", *arguments)
        self.addCleanup(docker, "rm", "--force", container)
        self.addCleanup(docker, "logs", "--tail", "5", container)
        return docker("port", container, "8080")

    def assert_limit(self, limit, *request):
        """One window may end meanwhile."""
        statuses = [until("a response", lambda: fetch(*request))[0]]
        statuses += [fetch(*request)[0] for _ in range(2 * limit)]
        self.assertEqual(statuses[:limit], [200] * limit)
        self.assertEqual(set(statuses), {200, 429})

    def test_gabiond(self):
        config = self.folder / "gabiond.yaml"
        rule = {"name": "r", "domain": "edge", "descriptors": [{"key": "user"}], "rate": "3r/d"}
        settings = {"envoy_bind": "off", "json_bind": "0.0.0.0:8080", "limits": [rule]}
        config.write_text(json.dumps(settings))
        config.chmod(0o644)
        address = self.start("--volume", f"{config}:/etc/gabion/gabiond.yaml", image("gabiond"))
        call = {"domain": "edge", "descriptors": [{"entries": [{"key": "user", "value": "ann"}]}]}
        self.assert_limit(3, address, "/json", json.dumps(call))

    def test_nginx(self):
        self.assert_limit(100, self.start(image("nginx")))

    def test_the_module_in_other_images(self):
        config = self.folder / "nginx.conf"
        config.write_text("""
            load_module /usr/lib/nginx/modules/ngx_http_gabion_module.so;
            daemon off; error_log stderr; events {}
            http {
                gabion_limit_zone zone=z:1m; gabion_limit_rule r $remote_addr rate=3r/d;
                server { listen 8080; location / { gabion_limit r; empty_gif; } }
            }""")
        for name in os.environ["EXTENDED_IMAGES"].split(" "):
            with self.subTest(name):
                command = ["nginx", "-c", "/test.conf"]
                self.assert_limit(3, self.start("--volume", f"{config}:/test.conf", name, *command))

    def test_envoy_loads_what_the_init_container_copies(self):
        modules = self.folder / "modules"
        modules.mkdir()
        modules.chmod(0o777)  # as an emptyDir is
        docker("run", "--rm", "--volume", f"{modules}:/modules", image("envoy-module"))
        guide = (ROOT / "docs/guides/envoy-module.md").read_text()
        config = re.search(r"```yaml\n(.*?)```", guide, re.S)[1]
        config = re.sub(r"\b(10000|9090)\b", "0", config)
        config = config.replace("route: {cluster: app}", "direct_response: {status: 200}")
        config += "admin: {address: {socket_address: {address: 127.0.0.1, port_value: 0}}}"
        admin_file = self.folder / "admin"
        command = [os.environ["ENVOY_BINARY"], "--disable-hot-restart", "--log-level", "error",
                   "--config-yaml", config, "--admin-address-path", admin_file]
        env = {"ENVOY_DYNAMIC_MODULES_SEARCH_PATH": modules}
        self.addCleanup(self.enterContext(subprocess.Popen(command, env=env)).terminate)
        admin = until("Envoy", admin_file.read_text)
        until("its listener", lambda: fetch(admin, "/ready")[0] == 200)
        self.assert_limit(100, fetch(admin, "/listeners")[1].decode().split("::")[1].strip())

    def test_compose(self):
        file = shutil.copytree(ROOT / "examples/compose", self.folder / "compose") / "compose.yaml"
        file.write_text(re.sub(r'"127\.0\.0\.1:\d+:', '"127.0.0.1::', file.read_text()))
        compose = ["compose", "--project-name", f"gabion-suite-{os.getpid()}", "--file", file]
        self.addCleanup(docker, *compose, "down", "--volumes")
        self.addCleanup(lambda: print(docker(*compose, "logs", "--tail", "5")))
        docker(*compose, "up", "--detach")
        admin = docker(*compose, "port", "gabiond-2", "9090")

        def peers():
            snapshot = json.loads(fetch(admin, "/snapshot")[1])
            return sum(peer["up"] for peer in snapshot["gossip"]["peers"])

        until("both peers", lambda: peers() == 2)
        self.assert_limit(60, docker(*compose, "port", "nginx", "8080"))


if __name__ == "__main__":
    unittest.main()
