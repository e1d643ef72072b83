"""The two clients, which differ only in how they wait."""

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from typing import Self

from ._blocking import BlockingLink, run
from ._caller import Caller, OnError
from ._decision import Decision, Usage
from ._lines import Link
from ._service import Service, Urls, token_of, urls_of
from ._values import Descriptor

# A process that uses only the blocking client is spared the time and memory to load asyncio.
lazy from ._asyncio import AsyncLink

DEFAULT_URL = "http://127.0.0.1:8080"


class BaseClient:
    def __init__(
        self,
        url: Urls = None,
        *,
        domain: str = "api",
        timeout: float | None = None,
        on_error: OnError = "allow",
        token: str | None = None,
    ) -> None:
        """`url` is gabiond's `json_bind`, as `http://HOST:PORT` or `unix:PATH`, or a list of those.

        It defaults to $GABIOND_URL, and then to the address that `gabiond init` writes. If gabiond
        is silent for `timeout` seconds, by default 1, `on_error` decides the request. A stated
        timeout also ends a wait in a queue, with a denial. Only `reset` needs the admin `token`.
        """
        service = Service(urls_of(url) or [DEFAULT_URL], token_of(token))
        self._caller = Caller(service, self._link(), domain, timeout, on_error)

    @classmethod
    def _of(cls, service: Service, domain: str, timeout: float | None, on_error: OnError) -> Self:
        client = cls.__new__(cls)
        client._caller = Caller(service, cls._link(), domain, timeout, on_error)
        return client

    @staticmethod
    def _link() -> Link:
        raise NotImplementedError


class Client(BaseClient):
    """Asks gabiond over kept connections. Threads can share a client, and it survives a fork.

    Where a method takes attributes, a Limiter's client also takes the key of a limit from code.
    """

    _link = staticmethod(BlockingLink)

    def check(
        self,
        descriptors: object,
        *,
        cost: float = 1,
        timeout: float | None = None,
        rules: Sequence[str] | None = None,
        will_report: bool = False,
    ) -> Decision:
        """Charges a request, unless a rule denies it. `rules` names the only rules to apply.

        `will_report` promises to pass the status to `finish`. A rule with `charge` can then hold
        the attempt, so that parallel attempts do not exceed its limit.
        """
        question, attributes = self._caller.address(descriptors, rules, will_report=will_report)
        return run(self._caller.check(question, attributes, cost, timeout))

    def finish(
        self,
        decision: Decision,
        *,
        cost: float | None = None,
        status: int | None = None,
        attributes: Descriptor | None = None,
    ) -> None:
        """Ends an allowed request, and releases its slot. Nothing is reported twice.

        `cost` replaces the estimate of a rule with `reserve`, `status` is for a rule with
        `charge`, and `attributes` are for a rule with a price.
        """
        run(self._caller.finish(decision, cost=cost, status=status, attributes=attributes))

    def usage(self, rule: str, attributes: object) -> Usage:
        """What a key has used under a rule. It counts nothing, and raises a GabionError."""
        return run(self._caller.usage(rule, attributes))

    def reset(self, rule: str, attributes: object) -> bool:
        """Clears a key's count, and returns whether it had one. It raises a GabionError."""
        return run(self._caller.reset(rule, attributes))

    def wait(
        self,
        attributes: object,
        *,
        cost: float = 1,
        rules: Sequence[str] | None = None,
        timeout: float | None = None,
    ) -> AbstractContextManager[Decision]:
        """Returns when it is the call's turn, and never without a verdict.

        Raises a GabionError if the turn cannot come, or has not come within `timeout` seconds.
        A `with` block gets the decision, and releases its slot.
        """
        return self._finishing(run(self._caller.wait(attributes, cost, rules, timeout)))

    @contextmanager
    def _finishing(self, decision: Decision) -> Iterator[Decision]:
        try:
            yield decision
        finally:
            self.finish(decision)

    def close(self) -> None:
        """Closes the kept connections. A later call opens a new connection."""
        for endpoint in self._caller.service.endpoints():
            endpoint.pool.close_idle()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncClient(BaseClient):
    """Like `Client`, for asyncio. It can be created before the event loop, or before a fork."""

    @staticmethod
    def _link() -> Link:
        return AsyncLink()

    async def check(
        self,
        descriptors: object,
        *,
        cost: float = 1,
        timeout: float | None = None,
        rules: Sequence[str] | None = None,
        will_report: bool = False,
    ) -> Decision:
        """See `Client.check`."""
        question, attributes = self._caller.address(descriptors, rules, will_report=will_report)
        return await self._caller.check(question, attributes, cost, timeout)

    async def finish(
        self,
        decision: Decision,
        *,
        cost: float | None = None,
        status: int | None = None,
        attributes: Descriptor | None = None,
    ) -> None:
        """See `Client.finish`."""
        await self._caller.finish(decision, cost=cost, status=status, attributes=attributes)

    async def usage(self, rule: str, attributes: object) -> Usage:
        """See `Client.usage`."""
        return await self._caller.usage(rule, attributes)

    async def reset(self, rule: str, attributes: object) -> bool:
        """See `Client.reset`."""
        return await self._caller.reset(rule, attributes)

    @asynccontextmanager
    async def wait(
        self,
        attributes: object,
        *,
        cost: float = 1,
        rules: Sequence[str] | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[Decision]:
        """See `Client.wait`."""
        decision = await self._caller.wait(attributes, cost, rules, timeout)
        try:
            yield decision
        finally:
            await self.finish(decision)

    async def close(self) -> None:
        """Closes the connections of the running event loop, once their calls have their answers."""
        for endpoint in self._caller.service.endpoints():
            await AsyncLink().close(endpoint)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
