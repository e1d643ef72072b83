"""A FastAPI dependency that limits one route or router. Importing it needs FastAPI."""

from collections.abc import AsyncIterator, Callable

from fastapi import HTTPException, Response
from fastapi.requests import HTTPConnection

from ._async_client import AsyncClient
from ._protocol import Decision, Descriptor, Descriptors
from ._request import plain_address

__all__ = ["RateLimit", "by_address"]


def by_address(request: HTTPConnection) -> Descriptor:
    """The default `key`."""
    return {"address": plain_address(request.client.host if request.client else None)}


class RateLimit:
    """`Depends(RateLimit())` raises a 429 if gabiond denies, and otherwise gives the decision.

    `key` and `cost` get FastAPI's own request, with its `state` and `path_params`.
    """

    def __init__(
        self,
        *,
        key: Callable[[HTTPConnection], Descriptors] = by_address,
        cost: Callable[[HTTPConnection], float] = lambda _: 1,
        client: AsyncClient | None = None,
    ) -> None:
        self.key = key
        self.cost = cost
        self.client = client or AsyncClient()

    async def __call__(
        self, request: HTTPConnection, response: Response
    ) -> AsyncIterator[Decision]:
        # A router's dependencies also run for its WebSocket routes.
        if request.scope["type"] != "http":
            yield Decision(allowed=True)
            return
        decision = await self.client.check(self.key(request), cost=self.cost(request))
        if not decision.allowed:
            raise HTTPException(429, headers=decision.headers)
        response.headers.update(decision.headers)
        try:
            yield decision
        finally:
            await self.client.finish(decision)
