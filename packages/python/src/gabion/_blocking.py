"""Calls gabiond from threads. Each call has a kept connection to itself while it lasts."""

import socket
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

from ._lines import (
    BYE,
    PING,
    Address,
    CallFailed,
    Lost,
    Reply,
    Silent,
    after_handshake,
    parse_answer,
    tls_context,
)

if TYPE_CHECKING:
    from ._endpoint import Endpoint

CONNECTIONS_MAX = 128
# The calls that wait in a queue must leave room for the releases that they wait for.
RELEASE_CONNECTIONS_MAX = CONNECTIONS_MAX + 16
RECEIVE_BYTES = 4096


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that waits only through the blocking link."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    raise RuntimeError("a blocking call has met an asynchronous limiter of the same request")


class Connection:
    def __init__(self, address: Address, token: str | None, timeout_s: float) -> None:
        """Connects, and waits until gabiond has accepted the upgrade."""
        self._timeout_s = 0.0
        self._socket: socket.socket
        try:
            self._connect(address, timeout_s)
            self._socket.sendall(address.handshake(token))
            received = b""
            while (rest := after_handshake(received)) is None:
                received += self._receive()
        except BaseException as error:
            self.close()
            if isinstance(error, TimeoutError):
                raise Silent(timeout_s, was_sent=False) from None
            if isinstance(error, OSError):
                raise CallFailed(f"{type(error).__name__}: {error}") from None
            raise
        self._unread = rest

    def _connect(self, address: Address, timeout_s: float) -> None:
        if address.socket_path is not None:
            self._socket = socket.socket(socket.AF_UNIX)
            self._socket.settimeout(timeout_s)
            self._socket.connect(address.socket_path)
            return
        self._socket = socket.create_connection((address.host, address.port), timeout_s)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if address.is_tls:
            self._socket = tls_context().wrap_socket(self._socket, server_hostname=address.host)

    def close(self) -> None:
        with suppress(AttributeError):  # it has never connected
            self._socket.close()

    def _receive(self) -> bytes:
        received = self._socket.recv(RECEIVE_BYTES)
        if not received:
            raise ConnectionResetError("the connection was closed")
        return received

    def call(self, path: str, body: str, timeout_s: float) -> Reply:
        if timeout_s != self._timeout_s:
            self._timeout_s = timeout_s
            # After the first half, a ping tells a wait in a queue from a silent gabiond.
            self._socket.settimeout(timeout_s / 2)
        try:
            self._socket.sendall(f"1 {path} {body}\n".encode())
        except TimeoutError:
            raise Silent(timeout_s, was_sent=False) from None
        except OSError as error:
            raise CallFailed(f"{type(error).__name__}: {error}") from None
        received = self._unread.lstrip(PING)
        has_pinged = False
        while b"\n" not in received:
            try:
                received = (received + self._receive()).lstrip(PING)
                has_pinged = False
            except TimeoutError:
                if has_pinged:
                    raise Silent(timeout_s, was_sent=True) from None
                has_pinged = True
                with suppress(OSError):  # the next read reports it
                    self._socket.sendall(PING)
            except OSError as error:
                raise Lost(f"{type(error).__name__}: {error}") from None
        line, _, self._unread = received.partition(b"\n")
        text = line.decode()
        if text == BYE:
            raise CallFailed("gabiond has closed the connection")
        return parse_answer(text)[1]


class Pool:
    """The connections to one gabiond. Its list and its set need no lock."""

    def __init__(self) -> None:
        self.idle: list[Connection] = []
        self.permits: set[object] = set()

    def open(self, endpoint: Endpoint, path: str, timeout_s: float) -> Connection:
        """Takes a connection that has become idle, or a new one if there is room."""
        most = CONNECTIONS_MAX if path == "/check" else RELEASE_CONNECTIONS_MAX
        # Polling works alike for threads and for greenlets, whenever those were patched in.
        while len(self.permits) >= most:
            with suppress(IndexError):
                return self.idle.pop()
            if endpoint.is_silent:
                raise Silent(timeout_s, was_sent=False)
            time.sleep(0.002)
        permit = object()
        self.permits.add(permit)
        try:
            connection = Connection(endpoint.address, endpoint.token, timeout_s)
            self.permits.add(connection)
            return connection
        finally:
            self.permits.discard(permit)

    def discard(self, connection: Connection) -> None:
        self.permits.discard(connection)
        connection.close()

    def close_idle(self) -> None:
        with suppress(IndexError):
            while True:
                self.discard(self.idle.pop())


class BlockingLink:
    async def call(self, endpoint: Endpoint, path: str, body: str, timeout_s: float) -> Reply:
        pool = endpoint.pool
        try:
            connection = pool.idle.pop()
        except IndexError:
            connection = pool.open(endpoint, path, timeout_s)
        try:
            reply = connection.call(path, body, timeout_s)
        except BaseException as error:
            pool.discard(connection)
            # The other connections have most likely met the same fate.
            if isinstance(error, CallFailed):
                pool.close_idle()
            raise
        if len(pool.permits) > CONNECTIONS_MAX:
            pool.discard(connection)
        else:
            pool.idle.append(connection)
        return reply

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def run_blocking(self, work: Callable[[], None]) -> None:
        work()
