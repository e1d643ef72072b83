"""ASGI middleware, for Starlette and any other ASGI application."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, MutableMapping, Sequence
from typing import Any

from . import _addresses
from ._caller import Question
from ._client import AsyncClient
from ._limit import Cost, Key, Limit, OnDenied
from ._limiter import Limiter
from ._lines import UPGRADE_PATH
from ._request import OWN_CALL_BODY, OWN_CALL_STATUS, LazyHeaders, Request
from ._visit import CLIENT_LEFT, VISIT, Visit

__all__ = ["RateLimitMiddleware"]

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]


class RateLimitMiddleware:
    """Answers 429 to the HTTP requests that gabiond denies, and adds its headers to the others.

    The application finds the decision in `scope["gabion"]`. The middleware reports the response's
    status, and releases a slot with the end of the body. `on_denied` may return an ASGI response.
    """

    def __init__(
        self,
        app: Callable[..., Awaitable[None]],
        *,
        key: Key | None = None,
        cost: Cost = 1,
        client: AsyncClient | None = None,
        rules: Sequence[str] | None = None,
        on_denied: OnDenied | None = None,
    ) -> None:
        self.app = app
        self._limit = limit_of(client, key, cost, rules, on_denied)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
        elif VISIT in scope:
            await self._limited(scope, receive, send)
        else:
            await see_through(self._limited, scope, receive, send)

    async def _limited(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = AsgiRequest(scope)
        decision = await self._limit.check(request, scope[VISIT])
        if decision.allowed:
            await self.app(scope, receive, send)
        elif (response := await self._limit.own_response(request, decision)) is not None:
            await response(scope, receive, send)
        else:
            await answer(send, decision.status, *decision._denial())


def limit_of(
    client: AsyncClient | None,
    key: Key | None,
    cost: Cost,
    rules: Sequence[str] | None,
    on_denied: OnDenied | None,
) -> Limit:
    if not isinstance(client, AsyncClient | None):
        raise TypeError("this limiter needs an AsyncClient")
    caller = (client or AsyncClient())._caller
    return Limit(caller, Question(caller.domain, rules, will_report=True), key, cost, on_denied)


async def answer(send: Send, status: int, content_type: str, body: bytes) -> None:
    headers = [(b"content-type", content_type.encode()), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


async def see_through(app: App, scope: Scope, receive: Receive, send: Send) -> None:
    """Runs `app`, whose limits add their decisions to the request's `Visit`."""
    if scope["path"].endswith(UPGRADE_PATH) and AsgiRequest(scope)._is_own_call():
        await answer(send, OWN_CALL_STATUS, "text/plain", OWN_CALL_BODY)
        return
    visit = scope[VISIT] = Visit()

    def send_through(message: Message) -> Awaitable[None]:
        if message["type"] == "http.response.start" and visit.shown is not None:
            headers = list(message.get("headers", ()))
            taken = {name.lower() for name, _ in headers}
            for name, value in visit.shown.headers.items():
                if (encoded := name.encode()) not in taken:
                    headers.append((encoded, value.encode()))
            message = {**message, "headers": headers}
        return report_and_send(visit, send, message) if visit.is_open else send(message)

    try:
        await app(scope, receive, send_through)
    except Exception:
        if visit.is_open:
            await visit.end()
        raise
    finally:
        # The task was cancelled, or the application has not finished its response.
        if visit.is_open:
            await visit.end(CLIENT_LEFT)


async def report_and_send(visit: Visit, send: Send, message: Message) -> None:
    """gabiond comes first, so that the client's next request finds this one counted or ended."""
    if message["type"] == "http.response.start":
        await visit.respond(message["status"])
    elif message["type"] in LAST_MESSAGES and not message.get("more_body"):
        await visit.end()
    await send(message)


LAST_MESSAGES = ("http.response.body", "http.response.pathsend", "http.response.zerocopysend")


def with_lifespan(send: Send, limiters: Iterable[Limiter]) -> Send:
    """Starts and stops the limiters' gabiond with the server.

    After SIGTERM, uvicorn ends a worker without running its exit handlers.
    """

    async def send_last(message: Message) -> None:
        for limiter in list(limiters):
            sidecar = limiter._service.sidecar
            if message["type"] == "lifespan.startup.complete":
                await limiter.async_client._caller.prepare()
            elif message["type"].startswith("lifespan.shutdown") and sidecar:
                await asyncio.to_thread(sidecar.leave)
        await send(message)

    return send_last


class Headers(LazyHeaders):
    """Starlette reads the first of repeated headers, so a second must not change the key."""

    __slots__ = ("_pairs",)

    def __init__(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        self._pairs = pairs

    def _find(self, name: str) -> str | None:
        wanted = name.lower().encode()
        for own, value in self._pairs:
            if own == wanted:
                return value.decode("latin-1")
        return None

    def __iter__(self) -> Iterator[str]:
        return iter({name.decode("latin-1"): None for name, _ in self._pairs})


class AsgiRequest(Request):
    __slots__ = ()

    _proxy_setting = (
        "name the proxy in uvicorn's --forwarded-allow-ips, or pass proxies=1 to the Limiter"
    )

    def __init__(self, scope: Scope) -> None:
        self.method = scope.get("method", "GET")
        self.headers = Headers(scope["headers"])
        self.raw = scope

    @property
    def path(self) -> str:
        path: str = self.raw["path"]
        return path

    def _peer(self) -> str | None:
        client = self.raw.get("client")
        return client[0] if client else None

    def _forwarded_for(self) -> str | None:
        # A proxy may append a line of its own, after a line that the client has written.
        lines = [value for name, value in self.raw["headers"] if name == b"x-forwarded-for"]
        return b",".join(lines).decode("latin-1") if lines else None

    def _trusts_everyone(self) -> bool:
        return _addresses.uvicorn_trusts_everyone()

    async def _resolve(self, result: Awaitable[Any]) -> Any:
        return await result
