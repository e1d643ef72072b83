"""Upgrades two gabiond and two nginx members one by one, under load, and checks every counter.

Usage: rolling_upgrade.py OLD NEW (keyed | keyless)
OLD and NEW are directories with gabiond and libgabion_nginx.so. A keyed cluster has a gossip key.

A ledger records every admitted request. At each stage, every member spends most of a new key's
limit under each algorithm, and then every member must agree with the ledger on all keys so far.
"""

import contextlib
import http.client
import itertools
import json
import math
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

LIMIT = 200
SPENT = 130
TIMEOUT_S = 90
WEEK_S = 7 * 86_400
TOKENS_PER_WEEK = LIMIT
RULES = {
    "fixed": {"rate": f"{LIMIT}r/y"},
    "sliding": {"rate": f"{LIMIT}r/d", "bucket": "6h", "pace": "exact"},
    "bucket": {"rate": f"{TOKENS_PER_WEEK}r/w", "burst": str(LIMIT)},
}
RULES["exact_bucket"] = RULES["bucket"] | {"pace": "exact"}
# Each member gossips from an address of its own, because a keyless member judges peers by that.
GOSSIP_HOSTS = (f"127.0.0.{n}" for n in itertools.count(2))


def fetch(port: int, path: str, body: str | None = None) -> tuple[http.client.HTTPResponse, bytes]:
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    with contextlib.closing(client):
        client.request("POST" if body else "GET", path, body)
        response = client.getresponse()
        return response, response.read()


def reserve_port(cleanup: contextlib.ExitStack) -> int:
    """Binds a port without listening, which keeps it from others while its member is down."""
    reserved = cleanup.enter_context(socket.socket())
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    port: int = reserved.getsockname()[1]
    return port


class Member:
    """One member's address and files, which stay the same across the upgrade."""

    stop_signal = signal.SIGTERM

    def __init__(self, directory: Path, cleanup: contextlib.ExitStack) -> None:
        directory.mkdir()
        self.directory = directory
        self.is_new = False
        self.admin_port: int | None = None
        self.is_keyed = (directory.parent / "keys").exists()
        self.process: subprocess.Popen[bytes] | None = None
        self.port = reserve_port(cleanup)
        self.placeholder = socket.socket(type=socket.SOCK_DGRAM)
        self.placeholder.bind((next(GOSSIP_HOSTS), 0))
        host, port = self.placeholder.getsockname()
        self.gossip = f"{host}:{port}"
        cleanup.callback(self.kill)

    def __str__(self) -> str:
        return f"{'new' if self.is_new else 'old'} {self.directory.name}"

    def rules(self) -> dict[str, dict[str, str]]:
        return RULES

    def configure(self, build: Path, peers: list[str]) -> list[str]:
        """Writes the configuration and returns the command."""
        raise NotImplementedError

    def hit(self, rule: str, key: str) -> tuple[int, int]:
        """Sends one request and returns its status and the remaining limit."""
        raise NotImplementedError

    def start(self, build: Path, peers: list[str]) -> None:
        command = self.configure(build, peers)
        env = {k: v for k, v in os.environ.items() if not k.startswith(("GABION", "KUBERNETES"))}
        env["STATE_DIRECTORY"] = str(self.directory)
        self.placeholder.close()
        with (self.directory / "log").open("a") as log:
            self.process = subprocess.Popen(command, stderr=log, env=env, start_new_session=True)

    def wait_until_up(self) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while self.process and self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(ConnectionError):
                if fetch(self.port, "/healthcheck")[0].status == 200:
                    return
            time.sleep(0.02)
        raise AssertionError(f"{self} did not start")

    def stop(self) -> None:
        assert self.process
        self.process.send_signal(self.stop_signal)
        assert self.process.wait(TIMEOUT_S) == 0, f"{self} did not exit cleanly"

    def kill(self) -> None:
        if self.process and self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Gabiond(Member):
    def configure(self, build: Path, peers: list[str]) -> list[str]:
        gossip = {"bind": self.gossip, "cluster_id": "upgrade"}
        if self.is_keyed:
            gossip["auth_key_file"] = str(self.directory.parent / "keys")
        config = {
            "envoy_bind": "127.0.0.1:0",
            "admin_bind": f"127.0.0.1:{self.admin_port}" if self.admin_port else "off",
            "json_bind": f"127.0.0.1:{self.port}",
            "storage": {"table_bytes": "4m"},
            "gossip": gossip,
            "discovery": {"static": peers},
            "limits": [
                {"name": rule, "domain": "edge", "descriptors": [{"key": rule}], **options}
                for rule, options in self.rules().items()
            ],
        }
        path = self.directory / "gabiond.yaml"
        path.write_text(json.dumps(config))
        return [str(build / "gabiond"), str(path)]

    def hit(self, rule: str, key: str) -> tuple[int, int]:
        request = {"domain": "edge", "descriptors": [{"entries": [{"key": rule, "value": key}]}]}
        response, body = fetch(self.port, "/json", json.dumps(request))
        return response.status, json.loads(body)["statuses"][0].get("limitRemaining", 0)


class Nginx(Member):
    stop_signal = signal.SIGQUIT

    def configure(self, build: Path, peers: list[str]) -> list[str]:
        rules = locations = ""
        for rule, options in self.rules().items():
            words = " ".join(f"{name}={value}" for name, value in options.items())
            rules += f"gabion_limit_rule {rule} {rule}:$arg_k domain=edge {words};\n"
            locations += f"location /{rule} {{ gabion_limit {rule}; empty_gif; }}\n"
        keys = "gabion_auth_key_file ../keys;" if self.is_keyed else ""
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        (self.directory / "nginx.conf").write_text(f"""
            load_module "{build}/libgabion_nginx.so";
            daemon off; worker_processes 2; pid nginx.pid; error_log stderr notice; events {{}}
            http {{
                access_log off; {" ".join(f"{kind}_temp_path {kind};" for kind in kinds)}
                gabion_limit_zone zone=z:4m; {rules}
                gabion_gossip_bind {self.gossip}; gabion_gossip_cluster upgrade;
                {keys} gabion_peers {" ".join(peers)};
                server {{
                    listen 127.0.0.1:{self.port}; {locations}
                    location /healthcheck {{ gabion_status ready; }}
                }}
            }}""")
        nginx = os.environ.get("NGINX_BINARY", "nginx")
        return [nginx, "-e", "stderr", "-p", f"{self.directory}/", "-c", "nginx.conf"]

    def hit(self, rule: str, key: str) -> tuple[int, int]:
        response, _ = fetch(self.port, f"/{rule}?k={key}")
        return response.status, int(response.headers["X-RateLimit-Remaining"])


def refill(since: float) -> int:
    return math.ceil((time.time() - since) * TOKENS_PER_WEEK / WEEK_S)


@dataclass
class Counter:
    """The ledger's entry for one rule and key."""

    rule: str
    key: str
    admitted: int = 0
    created: float = field(default_factory=time.time)

    def hit(self, member: Member) -> int:
        """Charges one request. Returns by how many hits the member differs from the ledger."""
        status, remaining = member.hit(self.rule, self.key)
        assert status == 200 or self.admitted >= LIMIT, f"{member} answered {status} for {self}"
        self.admitted += status == 200
        missing = min(self.admitted, LIMIT) - (LIMIT - remaining)
        # While a key moves to an owner of 0.5.0, that owner reports a grant beside the grant's hit.
        # A surplus that lasts still fails `wait_for_agreement`.
        if missing < 0 and RULES[self.rule].get("pace") == "exact":
            return missing
        assert missing >= 0, f"{member} counts {-missing} hits too many for {self}"
        if "burst" in RULES[self.rule]:
            missing -= refill(self.created)
        return max(missing, 0)


def wait_for_agreement(member: Member, counters: list[Counter]) -> None:
    # A probe costs a hit, so probes back off: 8 rounds in 90 s.
    behind = [(counter, 0) for counter in counters]
    for pause in (0.1, 0.3, 1, 2, 5, 12, 25, 45):
        if behind:
            time.sleep(pause)
            behind = [(c, missing) for c, _ in behind if (missing := c.hit(member))]
    assert not behind, f"{member} differs on {len(behind)} counters: {behind[:10]}"


class Rollout:
    def __init__(self, members: list[Member]) -> None:
        self.members = members
        self.ledger: list[Counter] = []
        self.random = random.Random(1)
        self.in_rotation = list(members)
        self.rotation_lock = threading.Lock()

    def new_counters(self, label: str) -> list[Counter]:
        counters = [Counter(rule, f"{label}-{len(self.ledger)}") for rule in RULES]
        self.ledger += counters
        return counters

    def load(self, done: threading.Event) -> None:
        """Spreads each key over all members in rotation, up to one whole key after `done`."""
        is_last = False
        while not is_last:
            is_last = done.is_set()
            for counter in self.new_counters("load") * SPENT:
                with self.rotation_lock:
                    counter.hit(self.random.choice(self.in_rotation))
                time.sleep(0.001)

    def upgrade(self, member: Member, build: Path) -> None:
        done = threading.Event()
        with ThreadPoolExecutor() as pool:
            load = pool.submit(self.load, done)
            try:
                # These hits have had no time to spread when the member is told to stop.
                for counter in self.new_counters("last") * SPENT:
                    counter.hit(member)
                with self.rotation_lock:
                    self.in_rotation.remove(member)
                member.stop()
                member.is_new = True
                member.start(build, [peer.gossip for peer in self.members])
                member.wait_until_up()
                self.in_rotation.append(member)
            finally:
                done.set()
            load.result()

    def verify(self) -> None:
        for member in self.members:
            for counter in self.new_counters(str(member).replace(" ", "-")) * SPENT:
                counter.hit(member)
        for member in self.members:
            wait_for_agreement(member, self.ledger)
        hits = sum(counter.admitted for counter in self.ledger)
        stage = ", ".join(map(str, self.members))
        print(f"{stage}: agree on {hits} hits in {len(self.ledger)} counters", flush=True)


def cluster_directory(cleanup: contextlib.ExitStack, cluster: str) -> Path:
    """Makes the parent of the members' directories, with a gossip key if `cluster` is "keyed"."""
    root = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="gabion-upgrade-")))
    if cluster == "keyed":
        (root / "keys").write_text(f"1:{os.urandom(32).hex()}\n")
    return root


@contextlib.contextmanager
def logs_on_failure(root: Path) -> Iterator[None]:
    """Prints the end of each member's log if the block fails."""
    try:
        yield
    except Exception:
        for log in sorted(root.glob("*/log")):
            print(f"--- {log.parent.name}\n{log.read_text()[-3000:]}", file=sys.stderr)
        raise


def main(old: Path, new: Path, cluster: str) -> None:
    with contextlib.ExitStack() as cleanup:
        root = cluster_directory(cleanup, cluster)
        members: list[Member] = [
            kind(root / f"{kind.__name__.lower()}{n}", cleanup)
            for n in (1, 2)
            for kind in (Gabiond, Nginx)
        ]
        with logs_on_failure(root):
            for member in members:
                member.start(old, [peer.gossip for peer in members])
            for member in members:
                member.wait_until_up()
            # These clients stay away during the rollout, and each returns to one member.
            idle = {m: [Counter(rule, f"idle-{m.port}") for rule in RULES] for m in members}
            for counter in [c for counters in idle.values() for c in counters] * SPENT:
                counter.hit(members[0])
            rollout = Rollout(members)
            rollout.verify()
            for member in members:
                rollout.upgrade(member, new)
                rollout.verify()
            for member, counters in idle.items():
                wait_for_agreement(member, counters)


if __name__ == "__main__":
    if sys.argv[3:] not in (["keyed"], ["keyless"]):
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve(), sys.argv[3])
