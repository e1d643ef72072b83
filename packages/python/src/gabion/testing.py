"""Gives each test of an application fresh counts, or switches its limits off.

pytest has both as fixtures, under the same names. They affect the process that runs the test.
"""

import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ._caller import Caller
from ._service import Service
from ._sidecar import Sidecar

__all__ = ["fresh_limits", "no_limits"]


@contextmanager
def substituted(substitute: Callable[[Service], Service]) -> Iterator[None]:
    former = Caller.substitute
    Caller.substitute = substitute
    try:
        yield
    finally:
        Caller.substitute = former


@contextmanager
def no_limits() -> Iterator[None]:
    """Every Limiter and client admits every request, and calls no gabiond."""
    disabled = Service([], name="test")
    disabled.is_enabled = False
    with substituted(lambda _: disabled):
        yield


@contextmanager
def fresh_limits(policy: str | os.PathLike[str] | None = None) -> Iterator[None]:
    """Every Limiter and client calls a new gabiond, which has no counts and no peers.

    `policy` has the rules for a client, or for a Limiter without a policy of its own.
    """
    fallback_policy = None if policy is None else Path(policy).absolute()
    inherited = {name: os.environ[name] for name in os.environ if not name.startswith("GABION_")}
    fresh: dict[Service, Service] = {}
    lock = threading.Lock()

    def substitute(original: Service) -> Service:
        with lock:
            if original not in fresh:
                name = original.name or "test"
                service = fresh[original] = Service([], name=name)
                service.limits = original.limits
                service.sidecar = Sidecar(name, original.policy or fallback_policy, environment)
            fresh[original].is_enabled = original.is_enabled
            return fresh[original]

    with tempfile.TemporaryDirectory() as folder, substituted(substitute):
        environment = inherited | {"STATE_DIRECTORY": folder, "GABION_STORAGE_STATE_FILE": "off"}
        try:
            yield
        finally:
            for service in fresh.values():
                if service.sidecar:
                    service.sidecar.leave()
