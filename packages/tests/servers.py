"""Starts gabiond and applications for the packages' tests, on ports that the kernel chooses."""

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

HERE = Path(__file__).resolve().parent
GUIDE = HERE.parent.parent / "docs/guides/python-and-node.md"
# The suite `clients` names no program, so that the installed packages find their own.
PROGRAM = os.environ.get("GABIOND") or str(Path(sys.executable).with_name("gabiond"))
# Only a failing test waits this long.
PATIENCE_S = 120


def wait_for(what, condition):
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.01)
    return result


def get(address, path="/", method="GET", body=None, **headers):
    """The response, with its `text`. Write the header `x-user` as `x_user`."""
    with closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as connection:
        connection.request(method, path, body, {k.replace("_", "-"): headers[k] for k in headers})
        response = connection.getresponse()
        response.text = response.read().decode()
        return response


def is_running(pid):
    """A daemon's parent may be slow to collect it, so a zombie counts as ended."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def guide_block(guide, *marks):
    """The one block of Python or JavaScript in the guide that has all the marks."""
    blocks = re.findall(r"```(?:python|js)\n(.*?)```", guide.read_text(), re.DOTALL)
    [block] = [block for block in blocks if all(mark in block for mark in marks)]
    return block.replace("listen(3000)", "listen({ fd: Number(process.argv[2]) })")


class Process:
    def __init__(self, site, command, env, pass_fds=()):
        descriptor, self.log_path = tempfile.mkstemp(".log", dir=site.folder)
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("GABION_")}
        inherited["STATE_DIRECTORY"] = str(site.folder / "state")
        with open(descriptor, "wb") as log:
            self.child = subprocess.Popen(
                command, cwd=site.folder, env=inherited | env, pass_fds=pass_fds,
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )
        site.callback(self.stop)

    def log(self):
        return Path(self.log_path).read_text()

    def stop(self):
        self.child.send_signal(signal.SIGCONT)
        self.child.terminate()
        try:
            return self.child.wait(PATIENCE_S)
        finally:
            self.child.kill()


class Gabiond(Process):
    def __init__(self, site, config, program=None, **env):
        ports_file = Path(tempfile.mkdtemp(dir=site.folder)) / "ports"
        command = [program or PROGRAM, config, "--ports-file", ports_file]
        binds = {"GABION_JSON_BIND": "127.0.0.1:0", "GABION_ADMIN_BIND": "127.0.0.1:0"}
        self.state = {"STATE_DIRECTORY": str(ports_file.parent)}
        super().__init__(site, command, binds | self.state | env)
        wait_for("gabiond's ports", lambda: ports_file.exists() or self.child.poll() is not None)
        assert ports_file.exists(), self.log()
        self.ports = json.loads(ports_file.read_text())
        self.url = f"http://{self.ports['json']}"
        wait_for("gabiond", lambda: get(self.ports["admin"], "/readyz").status == 200)

    def rule(self, name):
        rules = json.loads(get(self.ports["admin"], "/snapshot").text)["rules"]
        [rule] = [rule for rule in rules if rule["name"] == name]
        return rule

    def has_peer(self):
        """Whether the member has a peer, and decides the exact rules together with that peer."""
        exact = self.rule("per-user")["exact"]
        return exact["active"] and exact["owners"] == 2

    def waiting(self, name):
        """The number of requests in a rule's queue."""
        return self.rule(name)["queue"]["waiting"]

    def pause(self):
        self.child.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.child.pid, os.WSTOPPED)


class App(Process):
    """A server that inherits its listening socket, so a request can be sent before it is ready."""

    def __init__(self, site, command, url, **env):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.address = f"127.0.0.1:{listener.getsockname()[1]}"
            # uvicorn takes an inherited socket for a Unix socket, and so does not set this itself.
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            fd = listener.fileno()
            command = [str(word).replace("{fd}", str(fd)) for word in command]
            super().__init__(site, command, {"GABIOND_URL": url, **env}, [fd])

    def get(self, path="/", **headers):
        try:
            return get(self.address, path, **headers)
        except OSError as error:
            raise AssertionError(f"{self.child.args} did not answer:\n{self.log()}") from error


def uvicorn(app, *options, python=sys.executable):
    return [python, "-m", "uvicorn", "--fd", "{fd}", "--no-access-log", *options, app]


def gunicorn(app, *options):
    options = ["--no-control-socket", "--timeout", PATIENCE_S, *options]
    return [sys.executable, "-m", "gunicorn", "--bind", "fd://{fd}", *options, app]


def pytest(*arguments):
    # An installed package registers its plugin, and the sources do not.
    plugin = ["-p", "gabion._pytest"] if "PYTHONPATH" in os.environ else []
    return [sys.executable, "-m", "pytest", *plugin, *arguments]


def node(script):
    return ["node", script, "{fd}"]


class Site(ExitStack):
    """A temporary folder. Closing it stops the processes that run there."""

    def __init__(self):
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))

    def daemons(self):
        """The process ids of the gabiond that applications in this folder have started."""
        folders = [ready.parent for ready in self.folder.glob("state/apps/*/ready")]
        return [json.loads((folder / "ports").read_text())["pid"] for folder in folders]

    def gabiond(self, *arguments):
        """The output of a command, as the applications' user would run it."""
        env = os.environ | {"STATE_DIRECTORY": str(self.folder / "state")}
        return subprocess.check_output([PROGRAM, *arguments], env=env, text=True)

    def with_sources(self):
        """Adds the test applications, the policy, the Node package and Express."""
        shutil.copytree(HERE / "apps", self.folder, dirs_exist_ok=True)
        modules = self.folder / "node_modules"
        installed = Path(os.environ["FRAMEWORKS"], "node_modules/gabion")
        if installed.exists():
            modules.mkdir()
            (modules / "gabion").symlink_to(installed)
        else:
            shutil.copytree(HERE.parent / "node", modules / "gabion")
        for name in ("express", "express4"):
            (modules / name).symlink_to(Path(os.environ["FRAMEWORKS"], "node_modules", name))
        return self
