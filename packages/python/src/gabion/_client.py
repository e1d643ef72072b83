"""The blocking client, on urllib3."""

import os
import socket
import time
from contextlib import suppress
from typing import Self

import urllib3
from urllib3.connection import HTTPConnection
from urllib3.exceptions import HTTPError, ProtocolError

from ._base import BaseClient
from ._protocol import (
    Decision,
    Descriptor,
    Descriptors,
    Json,
    Reply,
    answer_of,
    check_call,
    finish_call,
)

# Further calls open a connection of their own instead of waiting.
MAX_IDLE_CONNECTIONS = 256
FAILURES = (HTTPError, OSError, ValueError)


def unix_pool(path: str) -> urllib3.HTTPConnectionPool:
    class Connection(HTTPConnection):
        def connect(self) -> None:
            self.sock = socket.socket(socket.AF_UNIX)
            self.sock.settimeout(self.timeout if isinstance(self.timeout, int | float) else None)
            self.sock.connect(path)

    class Pool(urllib3.HTTPConnectionPool):
        ConnectionCls = Connection

    return Pool("localhost", maxsize=MAX_IDLE_CONNECTIONS)


class Client(BaseClient):
    """Asks gabiond over kept connections. Threads can share a client, and it survives a fork."""

    _pool: urllib3.HTTPConnectionPool | None = None
    _pool_pid = 0

    def check(
        self, descriptors: Descriptors, *, cost: float = 1, timeout: float | None = None
    ) -> Decision:
        """Charges a request, unless a rule denies it. Allows it if gabiond gives no verdict.

        To wait in a rule's queue, pass a `timeout` above the queue's.
        """
        call = check_call(descriptors, cost)
        timeout = self._checked(timeout)
        if not call:
            return Decision(allowed=True)
        try:
            return self._decide(self._post(call, timeout), call)
        except FAILURES as error:
            return self._fail_open(error)

    def finish(
        self,
        decision: Decision,
        *,
        cost: float | None = None,
        status: int | None = None,
        attributes: Descriptor | None = None,
    ) -> None:
        """Ends an allowed request, and releases its slot. Only the first call has an effect.

        `cost` replaces the estimate of a rule with `reserve`, `status` is for a rule with
        `charge`, and `attributes` are for a rule with a price.
        """
        call = finish_call(decision, cost, status, attributes)
        if not call:
            return
        try:
            answer_of(self._post(call, self.timeout))
        except FAILURES as error:
            self._log_unfinished(error)

    def close(self) -> None:
        """Closes the kept connections. A later call opens a new connection."""
        pool = self._pool
        self._pool = None
        if pool:
            pool.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _own_pool(self) -> urllib3.HTTPConnectionPool:
        pool = self._pool
        # Processes that shared a connection after a fork would read each other's verdicts.
        if pool is None or self._pool_pid != os.getpid():
            if self._socket_path:
                pool = unix_pool(self._socket_path)
            else:
                pool = urllib3.connection_from_url(self.url, maxsize=MAX_IDLE_CONNECTIONS)
            self._pool = pool
            self._pool_pid = os.getpid()
        return pool

    def _post(self, call: list[Json], timeout: float) -> Reply:
        deadline = time.monotonic() + timeout
        body = self._body(call)
        # gabiond may have closed a kept connection just as the call was sent.
        with suppress(ProtocolError):
            return self._post_once(body, timeout)
        return self._post_once(body, max(deadline - time.monotonic(), 0.001))

    def _post_once(self, body: bytes, timeout: float) -> Reply:
        response = self._own_pool().urlopen(
            "POST",
            self._endpoint.path,
            body,
            retries=False,
            redirect=False,
            timeout=urllib3.Timeout(total=timeout),
        )
        return Reply(response.status, response.headers, response.data)
