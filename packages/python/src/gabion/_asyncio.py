"""Calls gabiond from asyncio. All calls of an event loop share one connection."""

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import TYPE_CHECKING, cast

from ._lines import (
    BYE,
    PING,
    CallFailed,
    Lost,
    Refused,
    Reply,
    Silent,
    after_handshake,
    parse_answer,
    tls_context,
)

if TYPE_CHECKING:
    from ._endpoint import Endpoint

# Silence is counted in ticks, between which the event loop reads its sockets. However busy the loop
# is, a timeout therefore means that gabiond has had its time and sent nothing.
TICKS = 10
# The number of a call whose answer nobody awaits.
UNAWAITED = 0


class Connection(asyncio.Protocol):
    def __init__(self, endpoint: Endpoint, loop: asyncio.AbstractEventLoop) -> None:
        self._endpoint = endpoint
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        self._calls: dict[int, asyncio.Future[Reply]] = {}
        self._last_number = UNAWAITED
        # The bodies of the open checks.
        self._checks: dict[int, str] = {}
        # The calls that wait for the handshake; `None` after it.
        self._unsent: dict[int, bytes] | None = {}
        self._unread = b""
        self._timeout_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._silent_ticks = 0
        self._is_closed = False
        self._lifetime = self._until_loop_ends()
        self._connecting = loop.create_task(self._connect())

    async def _until_loop_ends(self) -> AsyncGenerator[None]:
        """A generator, because asyncio closes generators when their loop ends."""
        try:
            yield
        finally:
            self.close(CallFailed("the event loop has ended"))

    async def _connect(self) -> None:
        await anext(self._lifetime)
        address = self._endpoint.address
        try:
            if address.socket_path is not None:
                await self._loop.create_unix_connection(lambda: self, address.socket_path)
            else:
                tls = tls_context() if address.is_tls else None
                await self._loop.create_connection(
                    lambda: self, address.host, address.port, ssl=tls
                )
        except OSError as error:
            self.close(CallFailed(f"{type(error).__name__}: {error}"))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.write(self._endpoint.address.handshake(self._endpoint.token))

    def connection_lost(self, exc: Exception | None) -> None:
        failure = Lost if self._unsent is None else CallFailed
        self.close(failure(f"the connection was closed: {exc}" if exc else "it was closed"))

    def close(self, failure: CallFailed) -> None:
        """Fails the open calls, and makes later calls use a new connection."""
        if self._is_closed:
            return
        self._is_closed = True
        del self._endpoint.connections[self._loop]
        if self._timer:
            self._timer.cancel()
        if self._transport:
            self._transport.abort()
        elif not self._loop.is_closed():
            self._connecting.cancel()
        for call in self._calls.values():
            if not call.done():
                call.set_exception(failure)

    async def close_when_idle(self) -> None:
        while self._calls and not self._is_closed:
            await asyncio.sleep(0.01)
        self.close(CallFailed("the client was closed"))

    def data_received(self, data: bytes) -> None:
        self._silent_ticks = 0
        data = self._unread + data
        if self._unsent is not None:
            rest = self._accept_handshake(data)
            if rest is None:
                self._unread = data
                return
            data = rest
        lines, _, self._unread = data.rpartition(b"\n")
        for line in lines.decode().split("\n"):
            if line == BYE:
                self.close(CallFailed("gabiond has closed the connection"))
            elif line:
                number, reply = parse_answer(line)
                call = self._calls.pop(number, None)
                check = self._checks.pop(number, None)
                if call is not None and not call.done():
                    call.set_result(reply)
                elif check is not None:
                    self._give_back(check, reply)

    def _accept_handshake(self, data: bytes) -> bytes | None:
        try:
            rest = after_handshake(data)
        except Refused as refusal:
            self.close(refusal)
            return None
        if rest is not None and self._unsent is not None:
            lines = b"".join(self._unsent.values())
            self._unsent = None
            self._write(lines)
        return rest

    def _write(self, data: bytes) -> bool:
        """Returns false if nothing could be sent. The transport then closes in the next turn."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return False
        transport.write(data)
        return not transport.is_closing()

    async def call(self, path: str, body: str, timeout_s: float) -> Reply:
        if timeout_s != self._timeout_s and (timeout_s > self._timeout_s or not self._calls):
            self._timeout_s = timeout_s
            if self._timer:
                self._timer.cancel()
                self._timer = None
        if self._timer is None:
            self._silent_ticks = 0
            self._timer = self._loop.call_later(self._timeout_s / TICKS, self._tick)
        number = self._last_number = self._last_number + 1
        line = f"{number} {path} {body}\n".encode()
        if self._unsent is not None:
            self._unsent[number] = line
        elif not self._write(line):
            raise CallFailed("the connection was closed")
        call: asyncio.Future[Reply] = self._loop.create_future()
        self._calls[number] = call
        if path == "/check":
            self._checks[number] = body
        try:
            return await call
        except asyncio.CancelledError:
            if path == "/check":
                self._cancel(number, body, call)
            raise

    def _cancel(self, number: int, body: str, call: asyncio.Future[Reply]) -> None:
        """Ends a check's wait, and gives back whatever it has been granted."""
        if self._unsent is not None:
            del self._unsent[number]
            del self._calls[number]
            del self._checks[number]
        elif number in self._calls:
            self._write(f"{number} cancel\n".encode())
        elif not call.cancelled() and call.exception() is None:
            self._give_back(body, call.result())

    def _give_back(self, body: str, reply: Reply) -> None:
        _, answer = reply
        if answer.get("allowed"):
            slot = json.dumps(answer.get("slot"))
            finish = f'{{"check":{body},"slot":{slot},"served":false}}'
            self._write(f"{UNAWAITED} /finish {finish}\n".encode())

    def _tick(self) -> None:
        self._timer = None
        if not self._calls:
            return
        self._silent_ticks += 1
        if self._silent_ticks > TICKS:
            self.close(Silent(self._timeout_s, was_sent=self._unsent is None))
            return
        if self._silent_ticks == TICKS // 2 and self._unsent is None:
            self._write(PING)
        self._timer = self._loop.call_later(self._timeout_s / TICKS, self._tick)


class AsyncLink:
    def call(
        self, endpoint: Endpoint, path: str, body: str, timeout_s: float
    ) -> Coroutine[object, None, Reply]:
        loop = asyncio.get_running_loop()
        connection = endpoint.connections.get(loop)
        if connection is None:
            connection = endpoint.connections[loop] = Connection(endpoint, loop)
        return connection.call(path, body, timeout_s)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def run_blocking(self, work: Callable[[], None]) -> None:
        await asyncio.to_thread(work)

    async def close(self, endpoint: Endpoint) -> None:
        connection = endpoint.connections.get(asyncio.get_running_loop())
        if connection:
            await connection.close_when_idle()
