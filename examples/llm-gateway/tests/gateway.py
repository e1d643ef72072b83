"""Runs the example in a temporary folder, on loopback. tools/suites/llm sets the environment."""

import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

EXAMPLE = Path(__file__).resolve().parent.parent
HOST = "127.0.0.1"
TIMEOUT_SECONDS = 60
DAY_SECONDS = 86_400
Json = dict[str, Any]


class Tokens(NamedTuple):
    input: int
    output: int


def wait_for(what: str, is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(ConnectionError):
            if is_done():
                return
        time.sleep(0.01)
    raise TimeoutError(f"waited in vain for {what}")


def prerequisite(name: str) -> Path:
    if not os.environ.get(name):
        raise RuntimeError(f"{name} is not set: run ./tools/suite llm")
    return Path(os.environ[name]).resolve(strict=True)


def get(port: int, path: str) -> bytes:
    with contextlib.closing(HTTPConnection(HOST, port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request("GET", path)
        return connection.getresponse().read()


class Gateway:
    """The provider and one proxy, which run until `stack` closes. Users `pro-N` have that plan."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        proxy: str,
        edits: Mapping[str, str],
        seconds_per_answer: int = 0,
    ) -> None:
        self.stack = stack
        self.proxy = proxy
        self.seconds_per_answer = seconds_per_answer
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.folder.chmod(0o755)
        self.processes: list[subprocess.Popen[bytes]] = []
        ports = {old: self.reserve_port() for old in ("8000", "3000", "9090", "9901")}
        self.port = ports["8000"]
        self.provider_port = ports["3000"]
        self.url = f"http://{HOST}:{self.port}"
        self.copy_example(ports, {"listen 8000": f"listen {HOST}:8000", **edits})
        arguments = [str(self.provider_port), str(seconds_per_answer)]
        self.start([sys.executable, "provider.py", *arguments], {})
        if proxy == "envoy":
            self.admin_port = ports["9090"]
            self.admin_path = ""
            self.start_envoy()
        else:
            self.admin_port = self.port
            self.admin_path = "/gabion"
            self.start_nginx()
        wait_for("the gateway", self.is_ready)

    def reserve_port(self) -> int:
        """While this socket is bound, only a server that asks for the port can get it."""
        holder = self.stack.enter_context(socket.socket())
        holder.bind((HOST, 0))
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return int(holder.getsockname()[1])

    def copy_example(self, ports: Mapping[str, int], edits: Mapping[str, str]) -> None:
        files = {
            path.name: path.read_text()
            for path in EXAMPLE.iterdir()
            if path.suffix in (".conf", ".lua", ".py", ".yaml")
        }
        for old, new in edits.items():
            assert any(old in text for text in files.values()), f"the example has no {old!r}"
            files = {name: text.replace(old, new) for name, text in files.items()}
        for name, text in files.items():
            for old, port in ports.items():
                text = re.sub(rf"(: ?){old}\b", rf"\g<1>{port}", text)
            (self.folder / name).write_text(text)
        (self.folder / "plans.txt").write_text("".join(f"pro-{n} pro\n" for n in range(1000)))

    def start(self, command: list[str | Path], environment: Mapping[str, str]) -> None:
        environment = {
            "LD_LIBRARY_PATH": os.environ.get("LD_LIBRARY_PATH", ""),
            "STATE_DIRECTORY": str(self.folder),
            **environment,
        }
        with (self.folder / "log").open("a") as log:
            process = subprocess.Popen(
                command, cwd=self.folder, env=environment, stdout=log, stderr=log
            )
        self.processes.append(self.stack.enter_context(process))
        self.stack.callback(process.terminate)

    def start_envoy(self) -> None:
        (self.folder / "libgabion_envoy.so").symlink_to(prerequisite("ENVOY_MODULE"))
        options = ["-c", "envoy.yaml", "--concurrency", "2", "--disable-hot-restart", "-l", "warn"]
        environment = {"ENVOY_DYNAMIC_MODULES_SEARCH_PATH": str(self.folder)}
        self.start([prerequisite("ENVOY_BINARY"), *options], environment)

    def start_nginx(self) -> None:
        lua = prerequisite("GABION_LUA")
        modules = self.folder / "modules"
        modules.mkdir()
        (modules / "ngx_http_gabion_module.so").symlink_to(prerequisite("NGINX_MODULE"))
        for module in (lua / "usr/lib/nginx/modules").iterdir():
            (modules / module.name).symlink_to(module)
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
        config = self.folder / "nginx.conf"
        config.write_text(config.read_text().replace("http {", "http {" + paths))
        options = ["-e", "stderr", "-c", "nginx.conf", "-g", "daemon off; pid nginx.pid;"]
        environment = {"LUA_PATH": f"{lua}/usr/share/lua/5.1/?.lua"}
        self.start([prerequisite("NGINX_BINARY"), "-p", self.folder, *options], environment)

    def log(self) -> str:
        return (self.folder / "log").read_text(errors="replace")

    def is_ready(self) -> bool:
        assert all(process.poll() is None for process in self.processes), self.log()
        self.bill()
        get(self.port, "/")
        return bool(self.rules_of("pro-0")["parallel"]["limit"] == 8)

    def admin(self, path: str) -> Any:
        return json.loads(get(self.admin_port, self.admin_path + path))

    def rules_of(self, user: str) -> Json:
        page = self.admin(f"/explain?domain=llm&descriptor=user={user}&hits=0")
        return {rule["rule"]: rule for rule in page["descriptors"][0]["rules"]}

    def rules(self) -> Any:
        return self.admin("/snapshot")["rules"]

    def charged(self, user: str) -> Tokens:
        wait_for("requests to end", lambda: not any(rule.get("in_flight") for rule in self.rules()))
        rules = self.rules_of(user)
        return Tokens(rules["input_tokens"]["used"], rules["output_tokens"]["used"])

    def bill(self) -> list[tuple[str, Tokens]]:
        rows = json.loads(get(self.provider_port, "/bill"))
        return [(user, Tokens(*counts)) for user, *counts in rows]

    def billed(self, user: str) -> Tokens:
        own = [tokens for name, tokens in self.bill() if name == user]
        return Tokens(sum(tokens.input for tokens in own), sum(tokens.output for tokens in own))


def avoid_midnight() -> None:
    wait_for("the daily budgets to reset", lambda: time.time() % DAY_SECONDS < DAY_SECONDS - 50)
