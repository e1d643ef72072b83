#!/usr/bin/env python3
"""Checks the chart in a default-deny namespace, under a parent chart, and in Istio's ambient mode.

    strict_clusters.py FOLDER     FOLDER as deploy/check renders it; HELM names the program

It evaluates rendered NetworkPolicies and hook order. Helm's `lookup` asks a stub on loopback.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import yaml

Object = dict[str, Any]
CHART = Path(__file__).parent / "helm/gabion"
TUNNEL = 15008
PROBES = ("169.254.7.127/32", "fd16:9254:7127:1337:ffff:ffff:ffff:ffff/128")
EGRESS = "networkPolicy.egress=true"
# The chart requires a list of clients. A test's own values can replace it.
CLIENTS = "192.0.2.0/24"
PULL = "imagePullSecrets[0].name=pull"
KEYS = "gabion-gabion-generated-keys"
TOKEN = "gabion-admin-token"
KINDS = {
    "v1": ("ConfigMap", "Pod", "Secret", "Service", "ServiceAccount"),
    "apps/v1": ("Deployment",),
    "batch/v1": ("Job",),
    "networking.k8s.io/v1": ("NetworkPolicy",),
    "policy/v1": ("PodDisruptionBudget",),
    "rbac.authorization.k8s.io/v1": ("Role", "RoleBinding"),
}


def discovery() -> dict[str, Object]:
    """The API's description, by path. Helm 4 looks up every kind that it renders."""
    groups = [{"name": api.partition("/")[0], "versions": [{"groupVersion": api, "version": "v1"}]}
              for api in KINDS if "/" in api]
    documents: dict[str, Object] = {
        "/version": {"major": "1", "minor": "30", "gitVersion": "v1.30.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "groups": groups},
    }
    for api, kinds in KINDS.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True}
                     for kind in kinds]
        documents[f"/apis/{api}" if "/" in api else f"/api/{api}"] = {
            "kind": "APIResourceList", "groupVersion": api, "resources": resources}
    return documents


class Api(BaseHTTPRequestHandler):
    """An API server that holds only the Secrets named in `secrets`."""

    secrets: tuple[str, ...] = ()

    def do_GET(self) -> None:
        found: dict[str, Object] = {
            f"/api/v1/namespaces/gabion/secrets/{name}":
                {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}
            for name in self.secrets}
        found |= discovery()
        body = found.get(self.path.partition("?")[0])
        self.send_response(200 if body else 404)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode() if body else b"")

    def log_message(self, format: str, *args: Any) -> None:
        pass


def parse(text: str) -> list[Object]:
    return [o for o in yaml.safe_load_all(text) if o]


def dry_run(arguments: list[str], values: tuple[str, ...], parent: bool = False,
            secrets: tuple[str, ...] = ()) -> str:
    """What a Helm command prints for the release in a namespace that holds `secrets`."""
    Api.secrets = secrets
    with tempfile.TemporaryDirectory() as home, ThreadingHTTPServer(("127.0.0.1", 0), Api) as api:
        chart = Path(home, "parent") if parent else CHART
        if parent:
            shutil.copytree(CHART, chart / "charts/gabion")
            (chart / "Chart.yaml").write_text("{apiVersion: v2, name: parent, version: 1.0.0}")
        command = [os.environ["HELM"], *arguments, "gabion", str(chart), "--namespace=gabion",
                   "--dry-run=server", "--disable-openapi-validation",
                   f"--kube-apiserver=http://127.0.0.1:{api.server_port}"]
        values = (f"networkPolicy.clients[0].ipBlock.cidr={CLIENTS}", *values)
        command += [f"--set={'gabion.' * parent}{value}" for value in values]
        threading.Thread(target=api.serve_forever, args=(0.01,)).start()
        try:
            done = subprocess.run(command, env={"HOME": home}, capture_output=True, text=True)
        finally:
            api.shutdown()
    assert done.returncode == 0, done.stderr
    return done.stdout


def render(*values: str, parent: bool = False, upgrade: bool = False,
           secrets: tuple[str, ...] = ()) -> list[Object]:
    """The release's objects in a namespace that holds `secrets`."""
    arguments = ["template", "--kube-version=1.30.0"] + ["--is-upgrade"] * upgrade
    return parse(dry_run(arguments, values, parent, secrets))


def notes(*values: str) -> str:
    """What Helm tells the user who installs the release."""
    text: str = json.loads(dry_run(["install", "--output=json"], values))["info"]["notes"]
    return text


def of(objects: list[Object], kind: str, word: str = "") -> list[Object]:
    return [o for o in objects if o["kind"] == kind and word in o["metadata"]["name"]]


def pod(workload: Object) -> Object:
    template: Object = workload["spec"].get("template", workload)
    return template


def annotation(obj: Object, name: str) -> str:
    return str(obj["metadata"].get("annotations", {}).get(name, ""))


def selects(selector: Object, workload: Object) -> bool:
    return bool(selector.get("matchLabels", {}).items()
                <= pod(workload)["metadata"]["labels"].items())


def present(objects: list[Object], hook: Object, event: str) -> list[Object]:
    """What Helm has created when a hook of the first install starts."""
    if event == "test":
        return [o for o in objects if not annotation(o, "helm.sh/hook")]
    weight = int(annotation(hook, "helm.sh/hook-weight"))
    return [o for o in objects if event in annotation(o, "helm.sh/hook")
            and int(annotation(o, "helm.sh/hook-weight")) < weight]


def allows(objects: list[Object], workload: Object, direction: str, port: int | str,
           peer: Object | str = "", protocol: str = "TCP") -> bool:
    """Whether a policy lifts the default denial for a peer: a workload, a CIDR or a stranger."""
    def is_peer(entry: Object) -> bool:
        if isinstance(peer, str):
            return bool(entry.get("ipBlock", {}).get("cidr") == peer)
        return set(entry) == {"podSelector"} and selects(entry["podSelector"], peer)

    side = "to" if direction == "egress" else "from"
    return any(
        any(p.get("port", port) == port and p["protocol"] == protocol for p in rule["ports"])
        and (not rule.get(side) or any(map(is_peer, rule[side])))
        for policy in of(objects, "NetworkPolicy")
        if selects(policy["spec"]["podSelector"], workload)
        and direction.title() in policy["spec"]["policyTypes"]
        for rule in policy["spec"][direction])


class DefaultDeny(unittest.TestCase):
    def test_the_key_job_reaches_the_api_server(self) -> None:
        for values in ("networkPolicy.apiServerPorts={8443}", "discovery.method=dns"):
            objects = render(EGRESS, values)
            [keygen], [token] = of(objects, "Job", "keygen"), of(objects, "Job", "token")
            for job in (keygen, token):
                for event in ("pre-install", "pre-upgrade"):
                    self.assertTrue(allows(present(objects, job, event), job, "egress", 8443))

    def test_helm_test_reaches_a_member(self) -> None:
        objects = render(EGRESS, "networkPolicy.admin[0].ipBlock.cidr=192.0.2.0/24")
        [test], [member] = of(objects, "Pod"), of(objects, "Deployment")
        there = present(objects, test, "test")
        self.assertTrue(allows(there, test, "egress", 53, protocol="UDP"))
        for number, name in ((9090, "admin"), (TUNNEL, TUNNEL)):
            self.assertTrue(allows(there, test, "egress", number, member))
            self.assertTrue(allows(there, member, "ingress", name, test))
        self.assertFalse(allows(there, member, "ingress", "admin"))

    def test_egress_is_left_alone_by_default(self) -> None:
        types = [p["spec"]["policyTypes"] for p in of(render(), "NetworkPolicy")]
        self.assertEqual(types, [["Ingress"]])


class ParentChart(unittest.TestCase):
    def test_no_hook_waits_for_the_pull_secret(self) -> None:
        for upgrade, event in ((False, "pre-install"), (True, "pre-upgrade")):
            objects = render(PULL, EGRESS, f"fullnameOverride={'n' * 52}", parent=True,
                             upgrade=upgrade)
            self.assertEqual([o for o in objects if event in annotation(o, "helm.sh/hook")], [])
            [job], [member] = of(objects, "Job", "keygen"), of(objects, "Deployment")
            self.assertEqual(annotation(job, "helm.sh/hook"), "")
            self.assertLessEqual(len(job["metadata"]["name"]), 63)
            self.assertTrue(of(objects, "ServiceAccount", pod(job)["spec"]["serviceAccountName"]))
            self.assertTrue(allows(objects, job, "egress", 443))
            # Members must not start before the Job has created their keys.
            [keys] = [v for v in pod(member)["spec"]["volumes"] if v["name"] == "keys"]
            self.assertFalse(keys["secret"].get("optional"))

    def test_jobs_are_hooks_when_they_can_pull(self) -> None:
        for objects in (render(PULL, parent=True, upgrade=True, secrets=("pull",)),
                        render(parent=True, upgrade=True), render(PULL, upgrade=True)):
            events = sorted(annotation(job, "helm.sh/hook") for job in of(objects, "Job"))
            self.assertEqual(events, ["pre-install,pre-upgrade"] * 2 + ["pre-upgrade"])

    def test_an_upgrade_keeps_keys_and_members(self) -> None:
        before = render(PULL, parent=True)
        after = render(PULL, parent=True, upgrade=True, secrets=("pull", KEYS))
        self.assertEqual([o for o in after if "keygen" in o["metadata"]["name"]], [])
        self.assertEqual(of(before, "Deployment"), of(after, "Deployment"))
        self.assertTrue(of(after, "Job", "check"))


class AdminToken(unittest.TestCase):
    def test_members_read_the_token_that_a_job_creates_once(self) -> None:
        before = render()
        [job], [member] = of(before, "Job", "token"), of(before, "Deployment")
        self.assertIn(f"--secret={TOKEN}", pod(job)["spec"]["containers"][0]["args"])
        spec = pod(member)["spec"]
        [volume] = [v for v in spec["volumes"] if v.get("secret", {}).get("secretName") == TOKEN]
        [container] = spec["containers"]
        [mount] = [m for m in container["volumeMounts"] if m["name"] == volume["name"]]
        path = f"{mount['mountPath']}/{volume['secret']['items'][0]['path']}"
        self.assertIn({"name": "GABION_ADMIN_TOKEN_FILE", "value": path}, container["env"])
        after = render(upgrade=True, secrets=(KEYS, TOKEN))
        self.assertEqual(of(after, "Job", "token"), [])
        self.assertEqual(of(after, "Deployment"), [member])

    def test_none_is_generated_beside_an_own_token_or_without_jobs(self) -> None:
        for value in ("settings.admin_token_file=/own", "extraEnv[0].name=GABION_ADMIN_TOKEN_FILE",
                      "gossip.auth.generate=false", "rbac.create=false",
                      "gossip.auth.existingSecret=own"):
            self.assertNotIn(TOKEN, str(render(value)), value)


class Ambient(unittest.TestCase):
    def test_clients_and_probes_reach_every_member(self) -> None:
        for name in ("helm-default", "kustomize-base", "kustomize-nginx", "kustomize-auth",
                     "kustomize-nginx-sidecar"):
            objects = parse(Path(sys.argv[1], f"{name}.yaml").read_text())
            self.assertTrue(of(objects, "Deployment"), name)
            for member in of(objects, "Deployment"):
                self.assertTrue(allows(objects, member, "ingress", TUNNEL, member), name)
                spec = pod(member)["spec"]
                probed = {probe["httpGet"]["port"]
                          for container in spec.get("initContainers", []) + spec["containers"]
                          for key, probe in container.items() if key.endswith("Probe")}
                self.assertTrue(probed, name)
                for port, source in ((port, source) for port in probed for source in PROBES):
                    self.assertTrue(allows(objects, member, "ingress", port, source), (name, port))

    def test_the_tunnel_admits_only_listed_peers(self) -> None:
        objects = render()
        [member] = of(objects, "Deployment")
        self.assertTrue(allows(objects, member, "ingress", TUNNEL, CLIENTS))
        self.assertFalse(allows(objects, member, "ingress", TUNNEL))

    def test_it_can_be_switched_off(self) -> None:
        policies = json.dumps(of(render(EGRESS, "networkPolicy.istioAmbient=false"),
                                 "NetworkPolicy"))
        for text in (str(TUNNEL), *PROBES):
            self.assertNotIn(text, policies)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
