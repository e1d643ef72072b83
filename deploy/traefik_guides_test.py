#!/usr/bin/env python3
"""Follows the Kubernetes guides for forward auth until Traefik denies a request.

Helm renders a guide's values, gabiond runs the result, and Traefik runs the ConfigMap of
examples/ingress-nginx. It reads the guide's Ingress from a stub of the API server, which serves
only what the example's ClusterRole grants. GABIOND and TRAEFIK_BINARY name the programs.
"""

import http.client
import json
import os
import re
import socket
import subprocess
import tempfile
import threading
import time
import unittest
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import yaml
from strict_clusters import CHART, Object, of, parse

ROOT = Path(__file__).parent.parent
MIGRATION = "migrate-ingress-nginx.md"
TRAEFIK = parse((ROOT / "examples/ingress-nginx/traefik.yaml").read_text())
PATIENCE_SECONDS = 120
KINDS = {"endpointslices": "EndpointSlice", "ingressclasses": "IngressClass", "nodes": "Node",
         "ingresses": "Ingress", "secrets": "Secret", "services": "Service"}


def block(page: str, mark: str) -> str:
    """The one YAML block of a guide that contains `mark`."""
    blocks = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/guides" / page).read_text(), re.S)
    [found] = [text for text in blocks if mark in text]
    return str(found)


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.05)


class Cluster(BaseHTTPRequestHandler):
    """The API server, which lists `objects`, and under any other path the Service `shop`."""

    objects: list[Object] = []

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        found = re.fullmatch(r"/apis?/((?:([\w.]+)/)?v1)/(\w+)", path)
        if not found:
            return self.answer(200, {"major": "1", "minor": "30", "gitVersion": "v1.30.0"})
        version, group, resource = found.groups("")
        verb = "watch" if "watch=true" in query else "list"
        if not any(group in rule["apiGroups"] and resource in rule["resources"]
                   and verb in rule["verbs"] for rule in of(TRAEFIK, "ClusterRole")[0]["rules"]):
            return self.answer(403, {})
        if "sendInitialEvents" in query:  # the client then lists instead
            return self.answer(400, {})
        if verb == "watch":
            self.answer(200, None)
            self.rfile.read()
            return None
        return self.answer(200, {
            "apiVersion": version, "kind": f"{KINDS[resource]}List",
            "metadata": {"resourceVersion": "1"}, "items": of(self.objects, KINDS[resource])})

    def answer(self, status: int, body: Object | None) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(b"" if body is None else json.dumps(body).encode())

    def log_message(self, format: str, *args: Any) -> None:
        pass


def shop(port: int) -> list[Object]:
    """The Service behind the guide's Ingress."""
    metadata = {"name": "shop", "namespace": "default",
                "labels": {"kubernetes.io/service-name": "shop"}}
    return [
        {"kind": "Service", "metadata": metadata, "spec": {"ports": [{"name": "a", "port": 80}]}},
        {"kind": "EndpointSlice", "metadata": metadata, "addressType": "IPv4",
         "ports": [{"name": "a", "port": port}],
         "endpoints": [{"addresses": ["127.0.0.1"], "conditions": {"ready": True,
                                                                   "serving": True}}]}]


class Guides(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def spawn(self, *command: str) -> subprocess.Popen[bytes]:
        environment = {"STATE_DIRECTORY": str(self.folder)}
        process = self.enterContext(subprocess.Popen(command, cwd=self.folder, env=environment))
        self.addCleanup(process.kill)
        return process

    def reserve(self) -> int:
        """A port that the kernel gives to nobody else, but that a Go listener can still bind."""
        holder = self.enterContext(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        return int(holder.getsockname()[1])

    def install(self, values: str, policy: str) -> dict[str, str]:
        """Runs the chart's gabiond alone, and returns its address by the name of its Service."""
        (self.folder / "policy.yaml").write_text(policy)
        objects = parse(subprocess.check_output(
            ["helm", "template", "gabion", str(CHART.resolve()), "--namespace=gabion", "--values=-",
             "--kube-version=1.30.0", "--set-file=policy=policy.yaml",
             "--set=persistence.enabled=false"], text=True, cwd=self.folder,
            input=values.replace("10.42.0.0/16", "127.0.0.1")))
        [files] = [c["data"] for c in of(objects, "ConfigMap") if c["metadata"]["name"] == "gabion"]
        settings = yaml.safe_load(re.sub(r"\*:\d+", "127.0.0.1:0", files["gabiond.yaml"]))
        del settings["gossip"], settings["discovery"]
        (self.folder / "gabiond.yaml").write_text(yaml.safe_dump(settings))
        (self.folder / "policy.yaml").write_text(files["policy.yaml"])
        self.gabiond = self.spawn(os.environ["GABIOND"], "gabiond.yaml", "--ports-file", "ports")
        wait_for("gabiond", (self.folder / "ports").exists)
        [service] = of(objects, "Service", "forward-auth")
        name = "{name}.{namespace}.svc.cluster.local".format(**service["metadata"])
        address = json.loads((self.folder / "ports").read_text())["forward_auth"]
        return {f"{name}:{service['spec']['ports'][0]['port']}": address}

    def start_traefik(self, services: dict[str, str]) -> None:
        cluster = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Cluster))
        threading.Thread(target=cluster.serve_forever, args=(0.01,)).start()
        self.addCleanup(cluster.shutdown)
        ingresses = [block(MIGRATION, f"ingressClassName: {name}") for name in ("nginx", "traefik")]
        Cluster.objects = TRAEFIK + shop(cluster.server_port) + parse("---\n".join(ingresses))
        self.port = self.reserve()
        endpoint = f"endpoint: 'http://127.0.0.1:{cluster.server_port}'"
        # The timeouts are longer, so that a busy machine does not fail open.
        own = {":8000": f"127.0.0.1:{self.port}", ":8083": f":{self.reserve()}",
               "/etc/traefik/": "", "Timeout: 1s": "Timeout: 60s",
               "kubernetesIngress: {": f"kubernetesIngress: {{{endpoint}, "} | services
        [files] = [config["data"] for config in of(TRAEFIK, "ConfigMap")]
        for old in own:
            self.assertIn(old, "".join(files.values()))
        for name, text in files.items():
            text = re.sub("|".join(map(re.escape, own)), lambda found: own[found[0]], text)
            (self.folder / name).write_text(text)
        self.spawn(os.environ["TRAEFIK_BINARY"], "--configFile=traefik.yaml")
        wait_for("the Ingress", lambda: self.get("/api", client=9) == 200)

    def get(self, path: str, client: int = 2, claims: str = "") -> int | None:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, PATIENCE_SECONDS,
                                                (f"127.0.0.{client}", 0))
        try:
            connection.request("GET", path, headers={"Host": "shop.example",
                                                     "X-Forwarded-For": claims})
            return connection.getresponse().status
        except ConnectionRefusedError:
            return None
        finally:
            connection.close()

    def test_the_migrated_ingress_limits_as_its_annotations_did(self) -> None:
        policy = block(MIGRATION, "limits:").replace("192.0.2.0/24", "127.0.0.4/30")
        self.start_traefik(self.install(block(MIGRATION, "forwardAuth:"), policy))
        start = time.monotonic()
        statuses = [self.get("/api", claims="127.0.0.4") for _ in range(400)]
        refilled = time.monotonic() - start
        self.assertEqual(statuses[:301], [200] * 301)
        self.assertLessEqual(statuses.count(200), 301 + refilled)
        self.assertEqual(set(statuses), {200, 503})
        self.assertEqual(self.get("/api/x", client=3), 200)
        self.assertEqual(self.get("/apix", client=3), 404, "a route that no rule limits")
        self.assertEqual({self.get("/api", client=4) for _ in range(400)}, {200}, "the whitelist")
        self.gabiond.kill()
        self.gabiond.wait()
        self.assertEqual({self.get("/api") for _ in range(100)}, {200}, "it fails open")

    def test_the_kubernetes_guide_s_values_and_policy_limit(self) -> None:
        policy = block("kubernetes.md", "limits:").replace("600r/m", "3r/y")
        self.start_traefik(self.install(block("kubernetes.md", "forwardAuth:"), policy))
        self.assertEqual([self.get("/api") for _ in range(4)], [200, 200, 200, 429])

    def test_the_manifests_hold_the_recipe_that_the_proxies_suite_tests(self) -> None:
        [config] = of(TRAEFIK, "ConfigMap")
        text = re.sub(r"gabion-forward-auth[\w.]+", "127.0.0.1", config["data"]["routes.yaml"])
        recipe = yaml.safe_load((ROOT / "examples/forward-auth/traefik/routes.yaml").read_text())
        del recipe["http"]["routers"]["app"], recipe["http"]["services"]["app"]
        self.assertEqual(yaml.safe_load(text), recipe)


if __name__ == "__main__":
    unittest.main()
