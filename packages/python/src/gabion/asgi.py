"""ASGI middleware, for FastAPI, Starlette, Django and others."""

from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from typing import Any

from urllib3 import HTTPHeaderDict

from ._async_client import AsyncClient
from ._protocol import Descriptors
from ._request import DENIAL_BODY, Request, by_address, denial_headers, plain_address

__all__ = ["RateLimitMiddleware"]

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


class RateLimitMiddleware:
    """Answers 429 to the HTTP requests that gabiond denies, and adds its headers to the others.

    The application finds the decision in `scope["gabion"]`. A slot is released when it returns.
    """

    def __init__(
        self,
        app: Callable[..., Awaitable[None]],
        *,
        key: Callable[[Request], Descriptors] = by_address,
        cost: Callable[[Request], float] = lambda _: 1,
        client: AsyncClient | None = None,
    ) -> None:
        self.app = app
        self.key = key
        self.cost = cost
        self.client = client or AsyncClient()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        request = _request_of(scope)
        decision = await self.client.check(self.key(request), cost=self.cost(request))
        if not decision.allowed:
            headers = _encoded(denial_headers(decision))
            await send({"type": "http.response.start", "status": 429, "headers": headers})
            await send({"type": "http.response.body", "body": DENIAL_BODY})
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                own = list(message.get("headers", ()))
                # A limit nearer to the route has set its own headers, perhaps for a denial.
                taken = {name.lower() for name, _ in own}
                added = [pair for pair in _encoded(decision.headers) if pair[0] not in taken]
                message = {**message, "headers": own + added}
            await send(message)

        scope["gabion"] = decision
        try:
            await self.app(scope, receive, send_with_headers)
        finally:
            await self.client.finish(decision)


def _request_of(scope: Scope) -> Request:
    headers = HTTPHeaderDict()
    for name, value in scope["headers"]:
        # Starlette reads the first of repeated headers, so a second must not change the key.
        headers.setdefault(name.decode("latin-1").lower(), value.decode("latin-1"))
    address = scope["client"][0] if scope.get("client") else None
    return Request(scope["method"], scope["path"], plain_address(address), headers, scope)


def _encoded(headers: Mapping[str, str]) -> list[tuple[bytes, bytes]]:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
