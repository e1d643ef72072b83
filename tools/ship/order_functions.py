"""Writes the linker script that groups the functions which an ordinary Envoy runs.

The kernel maps a file 64 KiB at a time, so a fifth of the module's code, scattered over all of it,
makes most of it resident. This runs two Envoys that gossip, one of them under callgrind.
"""

import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path

# Envoy starts slowly under callgrind. On 127.0.0.1, another program could take its port meanwhile.
HOST = "127.77.0.1"
TYPES = "type.googleapis.com/envoy.extensions.filters."
POLICY = """
response_headers: always
bind: {user: {header: x-user}}
attributes:
  client_ip: {client_address: {trusted_proxies: [127.0.0.1]}}
  plan: {lookup: {from: user, file: FOLDER/plans.txt, copy_dir: FOLDER}}
limits:
- {name: address, domain: d, match: request, descriptors: [{key: client_ip}], rate: 900r/s,
   burst: 900}
- {name: user, domain: d, match: request, descriptors: [{key: user}], rate: 9000r/d,
   tiers: {by: plan, rates: {pro: 90000r/d}}}
- {name: second, domain: d, match: request, descriptors: [{key: user}], rate: 100r/s}
- {name: login, domain: d, match: request, descriptors: [{key: client_ip}], rate: 10r/m,
   only_if: [{path: '/login*'}]}
"""
# Long enough for the scrub to free rows, which it visits once a minute.
SECONDS = 80
# The parts of a Rust symbol that differ between builds: a crate's hash, and a back reference, which
# is an offset and so depends on the lengths of the hashes.
UNSTABLE = re.compile(r"(?<=Cs)[0-9A-Za-z]{9,11}_|(?<=B)[0-9A-Za-z]{1,2}_")
# All code stays in .text, since valgrind reads the symbols of no other section.
HEAD = "/* Written by tools/order-functions. */\nSECTIONS {\n  .text : {\n"
TAIL = "    *(.text .text.*)\n  }\n} INSERT AFTER .init;\n"


def free_port(kind: socket.SocketKind) -> int:
    with socket.socket(type=kind) as probe:
        probe.bind((HOST, 0))
        return int(probe.getsockname()[1])


def configuration(port: int, settings: str) -> str:
    module = {
        "@type": TYPES + "http.dynamic_modules.v3.DynamicModuleFilter",
        "dynamic_module_config": {"name": "gabion_envoy", "do_not_close": True},
        "filter_name": "gabion",
        "filter_config": {
            "@type": "type.googleapis.com/google.protobuf.StringValue",
            "value": settings,
        },
    }
    route = {"match": {"prefix": "/"}, "direct_response": {"status": 200}}
    manager = {
        "@type": TYPES + "network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "edge",
        "http_filters": [
            {"name": "gabion", "typed_config": module},
            {"name": "router", "typed_config": {"@type": TYPES + "http.router.v3.Router"}},
        ],
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
    }
    listener = {
        "address": {"socket_address": {"address": HOST, "port_value": port}},
        "filter_chains": [{"filters": [{"name": "http", "typed_config": manager}]}],
    }
    return json.dumps({"static_resources": {"listeners": [listener]}})


def connect(port: int, process: subprocess.Popen[bytes]) -> HTTPConnection:
    while process.poll() is None:
        connection = HTTPConnection(HOST, port)
        try:
            connection.connect()
            return connection
        except ConnectionRefusedError:
            time.sleep(0.2)
    sys.exit("Envoy has ended; its log is above")


def send_traffic(connections: list[HTTPConnection]) -> None:
    end = time.monotonic() + SECONDS
    count = 0
    while time.monotonic() < end:
        count += 1
        path = "/login" if count % 5 == 0 else "/items?page=1"
        headers = {"x-user": str(count % 3000), "x-forwarded-for": f"198.51.100.{count % 7}"}
        for connection in connections:
            connection.request("GET", path, headers=headers)
            connection.getresponse().read()


def record(envoy: str, modules: str, folder: Path) -> str:
    """Returns callgrind's profile."""
    (folder / "plans.txt").write_text("".join(f"{user} pro\n" for user in range(0, 3000, 2)))
    profile = folder / "profile"
    callgrind = ["valgrind", "-q", "--tool=callgrind", "--demangle=no", "--compress-strings=no"]
    wrappers = [[*callgrind, f"--callgrind-out-file={profile}"], []]
    gossip = [f"{HOST}:{free_port(socket.SOCK_DGRAM)}" for _ in wrappers]
    with ExitStack() as running:
        connections = []
        for wrapper, own, peer in zip(wrappers, gossip, reversed(gossip), strict=True):
            port = free_port(socket.SOCK_STREAM)
            cluster = f"gossip: {{bind: '{own}'}}\ndiscovery: {{static: ['{peer}']}}"
            text = configuration(port, cluster + POLICY.replace("FOLDER", str(folder)))
            options = ["--config-yaml", text, "--disable-hot-restart", "--log-level", "error"]
            command = [*wrapper, envoy, *options]
            environment = {
                **os.environ,
                "ENVOY_DYNAMIC_MODULES_SEARCH_PATH": modules,
                "STATE_DIRECTORY": str(folder / f"state-{port}"),
            }
            process = running.enter_context(subprocess.Popen(command, env=environment))
            running.callback(process.terminate)
            connections.append(connect(port, process))
        send_traffic(connections)
    return profile.read_text(errors="replace")


def functions(profile: str) -> set[str]:
    """Patterns for the module's functions that ran."""
    names = set()
    is_module = False
    for line in profile.splitlines():
        if line.startswith("ob="):
            is_module = line.endswith("libgabion_envoy.so")
        elif is_module and (found := re.match(r"fn=([A-Za-z_]\w*)", line)):
            names.add(UNSTABLE.sub("*_", found[1]))
    return names


def main() -> None:
    envoy, modules, script = sys.argv[1:]
    with tempfile.TemporaryDirectory() as folder:
        profile = record(envoy, modules, Path(folder))
    names = sorted(functions(profile))
    if not names:
        sys.exit("the profile has no function of the module")
    Path(script).write_text(HEAD + "".join(f"    *(.text*.{name}*)\n" for name in names) + TAIL)


if __name__ == "__main__":
    main()
