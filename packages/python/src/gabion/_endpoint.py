"""One gabiond, with this process's connections to it and what their failures have shown."""

import os
import threading
import weakref
from typing import TYPE_CHECKING

from . import _blocking
from ._lines import Address, CallFailed, Silent

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from . import _asyncio

PROBE_TIMEOUT_S = 3

_all: weakref.WeakSet[Endpoint] = weakref.WeakSet()


class Endpoint:
    def __init__(self, url: str, token: str | None) -> None:
        self.url = url
        self.address = Address.parse(url)
        self.token = token
        self.pool = _blocking.Pool()
        self.connections: dict[AbstractEventLoop, _asyncio.Connection] = {}
        self.is_down = False
        """Whether it has refused connections for longer than a restart takes."""
        self.is_silent = False
        """Whether it has timed out, and has not answered since. Calls do not wait for it then."""
        self.declared_limits = 0
        """How many of the application's limits it has been sent."""
        self.renew_at_s = float("inf")
        _all.add(self)

    def __del__(self) -> None:
        if hasattr(self, "pool"):
            self.pool.close_idle()

    def mark_silent(self) -> None:
        if not self.is_silent:
            self.is_silent = True
            threading.Thread(target=self._probe, name="gabion-probe", daemon=True).start()

    def _probe(self) -> None:
        """Ends as soon as gabiond answers, so that no request passes unchecked after that."""
        while self.is_silent:
            try:
                _blocking.Connection(self.address, self.token, PROBE_TIMEOUT_S).close()
            except Silent:
                continue
            except CallFailed:
                pass  # a refusal makes no call wait
            self.is_silent = False


def _forget_parent() -> None:
    # Processes that shared a connection would read each other's verdicts. A child has an event loop
    # of its own, and no probe.
    for endpoint in _all:
        endpoint.pool.close_idle()
        endpoint.pool = _blocking.Pool()
        endpoint.is_silent = False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_parent)
