"""The gabiond that the package runs for an application.

The logic is in the command `gabiond app`, which this module calls as a worker joins and leaves.
"""

import atexit
import os
import threading
import time
import weakref
from collections.abc import Mapping
from functools import cache
from pathlib import Path
lazy import importlib.metadata
lazy import subprocess

from ._decision import GabionError
from ._endpoint import Endpoint
from ._lines import Refused

# A configuration that keeps gabiond from starting must not cost every request a new attempt.
RETRY_S = 5

_all: weakref.WeakSet[Sidecar] = weakref.WeakSet()


@cache
def shipped_program() -> str | None:
    """The wheel's gabiond, which an installer puts beside the other scripts."""
    for name in importlib.metadata.packages_distributions().get("gabion", []):
        for file in importlib.metadata.files(name) or []:
            if file.name == "gabiond":
                return os.path.normpath(str(file.locate()))
    return None


class Sidecar:
    def __init__(
        self, name: str, policy: Path | None, environment: Mapping[str, str] | None = None
    ) -> None:
        self.endpoint: Endpoint | None = None
        """Set while this process is one of the workers."""
        self._name = name
        self._policy = ["--policy", str(policy)] if policy else []
        self._environment = environment
        self._locks: dict[int, threading.Lock] = {}
        self._failure = ""
        self._retry_at_s = float("-inf")
        _all.add(self)

    def _lock(self) -> threading.Lock:
        """Made at its first use in a process, since gevent patches locks only after the fork."""
        return self._locks.setdefault(os.getpid(), threading.Lock())

    def _command(self, verb: str, *arguments: str) -> list[str] | None:
        program = os.environ.get("GABIOND") or shipped_program()
        return [program, "app", verb, self._name, *arguments] if program else None

    def check(self) -> None:
        """Raises a GabionError if the policy or a variable would keep gabiond from starting."""
        if not self._policy and not any(name.startswith("GABION_") for name in os.environ):
            return
        if command := self._command("check", *self._policy):
            done = subprocess.run(command, capture_output=True, text=True, env=self._environment)
            if done.returncode != 0:
                raise GabionError(done.stderr.strip())

    def join(self, failed: Endpoint | None) -> None:
        """Starts gabiond unless it runs. `failed` is the endpoint that has refused a connection."""
        with self._lock():
            if self.endpoint is not None and self.endpoint is not failed:
                return
            if time.monotonic() < self._retry_at_s:
                raise Refused(self._failure)
            try:
                self.endpoint = Endpoint(f"unix:{self._start()}", None)
            except (OSError, GabionError) as error:
                self._failure = str(error)
                self._retry_at_s = time.monotonic() + RETRY_S
                raise Refused(self._failure) from None
            atexit.unregister(self.leave)
            atexit.register(self.leave)

    def _start(self) -> str:
        command = self._command("join", str(os.getpid()), *self._policy)
        if command is None:
            raise GabionError(
                "this package has no gabiond for this platform. Run gabiond in a container or on"
                " another host, and set GABIOND_URL to its json_bind"
            )
        # gabiond keeps this process's standard error, and logs there.
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, env=self._environment
        )
        if done.returncode != 0:
            raise GabionError("gabiond did not start, and has written why to standard error")
        return os.fsdecode(done.stdout).removesuffix("\n")

    def leave(self) -> None:
        """If this is the last worker, it returns once gabiond has saved its counts and ended."""
        with self._lock():
            endpoint = self.endpoint
            self.endpoint = None
            command = self._command("leave", str(os.getpid())) if endpoint else None
            if endpoint and command:
                atexit.unregister(self.leave)
                endpoint.pool.close_idle()
                subprocess.run(command, stdin=subprocess.DEVNULL, env=self._environment)


def _forget_parent() -> None:
    for sidecar in _all:
        sidecar.endpoint = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_parent)
