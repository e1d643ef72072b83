"""The client for asyncio, on aiohttp."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import cached_property
from typing import NamedTuple, Self

import aiohttp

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

FAILURES = (aiohttp.ClientError, OSError, ValueError)


class OpenSession(NamedTuple):
    session: aiohttp.ClientSession
    owner: AsyncGenerator[aiohttp.ClientSession]


class AsyncClient(BaseClient):
    """Like `Client`, for asyncio. It can be created before the event loop, or before a fork."""

    async def check(
        self, descriptors: Descriptors, *, cost: float = 1, timeout: float | None = None
    ) -> Decision:
        """See `Client.check`."""
        call = check_call(descriptors, cost)
        timeout = self._checked(timeout)
        if not call:
            return Decision(allowed=True)
        try:
            return self._decide(await self._post(call, timeout), call)
        except FAILURES as error:
            return self._fail_open(error)

    async def finish(
        self,
        decision: Decision,
        *,
        cost: float | None = None,
        status: int | None = None,
        attributes: Descriptor | None = None,
    ) -> None:
        """See `Client.finish`."""
        call = finish_call(decision, cost, status, attributes)
        if call:
            # A request that is being cancelled must still release its slot.
            await asyncio.shield(self._report(call))

    async def close(self) -> None:
        """Closes the connections of the running event loop, as the end of that loop does."""
        opened = self._sessions.get(asyncio.get_running_loop())
        if opened:
            await opened.owner.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @cached_property
    def _sessions(self) -> dict[asyncio.AbstractEventLoop, OpenSession]:
        """A session works in one event loop only, and test clients run a loop for each request."""
        return {}

    async def _own_session(self) -> AsyncGenerator[aiohttp.ClientSession]:
        """A generator, because asyncio closes generators when their loop ends."""
        loop = asyncio.get_running_loop()
        # No limit: calls that wait in a queue must not hold up the other calls.
        connector: aiohttp.BaseConnector
        if self._socket_path:
            connector = aiohttp.UnixConnector(self._socket_path, limit=0)
        else:
            connector = aiohttp.TCPConnector(limit=0)
        async with aiohttp.ClientSession(
            connector=connector,
            timeout=aiohttp.ClientTimeout(),
            cookie_jar=aiohttp.DummyCookieJar(),
        ) as session:
            try:
                yield session
            finally:
                del self._sessions[loop]

    async def _report(self, call: list[Json]) -> None:
        try:
            answer_of(await self._post(call, self.timeout))
        except FAILURES as error:
            self._log_unfinished(error)

    async def _post(self, call: list[Json], timeout: float) -> Reply:
        body = self._body(call)
        try:
            async with asyncio.timeout(timeout):
                # gabiond may have closed a kept connection just as the call was sent.
                with suppress(aiohttp.ClientConnectionError):
                    return await self._post_once(body)
                return await self._post_once(body)
        except TimeoutError:
            raise TimeoutError(f"timed out after {timeout} s") from None

    async def _post_once(self, body: bytes) -> Reply:
        loop = asyncio.get_running_loop()
        if loop not in self._sessions:
            owner = self._own_session()
            self._sessions[loop] = OpenSession(await anext(owner), owner)
        session = self._sessions[loop].session
        url = self._endpoint.geturl()
        async with session.post(url, data=body, allow_redirects=False) as response:
            raw = response.raw_headers
            headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in raw}
            return Reply(response.status, headers, await response.read())
