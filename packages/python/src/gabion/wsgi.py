"""WSGI middleware, for any WSGI application."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from ._blocking import run
from ._caller import Question
from ._client import Client
from ._decision import PHRASES
from ._limit import Cost, Key, Limit, OnDenied
from ._request import OWN_CALL_BODY, OWN_CALL_STATUS, LazyHeaders, Request
from ._visit import VISIT, Visit

__all__ = ["RateLimitMiddleware"]

UNPREFIXED = ("CONTENT_TYPE", "CONTENT_LENGTH")


class RateLimitMiddleware:
    """Answers 429 to the requests that gabiond denies, and adds its headers to the others.

    The application finds the decision in `environ["gabion"]`. The middleware reports the response's
    status, and releases a slot with the end of the body. `on_denied` may return a WSGI response.
    """

    def __init__(
        self,
        app: WSGIApplication,
        *,
        key: Key | None = None,
        cost: Cost = 1,
        client: Client | None = None,
        rules: Sequence[str] | None = None,
        on_denied: OnDenied | None = None,
    ) -> None:
        if not isinstance(client, Client | None):
            raise TypeError("this limiter needs a Client, and not an AsyncClient")
        self.app = app
        caller = (client or Client())._caller
        question = Question(caller.domain, rules, will_report=True)
        self._limit = Limit(caller, question, key, cost, on_denied)

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        return see_through(self._limited, environ, start_response)

    def _limited(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        request = WsgiRequest(environ)
        decision = run(self._limit.check(request, environ[VISIT]))
        if decision.allowed:
            return self.app(environ, start_response)
        response: WSGIApplication | None = run(self._limit.own_response(request, decision))
        if response is not None:
            return response(environ, start_response)
        return answer(environ, start_response, decision.status, *decision._denial())


def answer(
    environ: WSGIEnvironment, start: StartResponse, status: int, content_type: str, body: bytes
) -> list[bytes]:
    headers = [("content-type", content_type), ("content-length", str(len(body)))]
    start(f"{status} {PHRASES.get(status, 'Denied')}", headers)
    return [] if environ["REQUEST_METHOD"] == "HEAD" else [body]


def see_through(
    app: WSGIApplication, environ: WSGIEnvironment, start_response: StartResponse
) -> Iterable[bytes]:
    """Runs `app`, whose limits add their decisions to the request's `Visit`."""
    if VISIT in environ:
        return app(environ, start_response)
    if "HTTP_UPGRADE" in environ and WsgiRequest(environ)._is_own_call():
        return answer(environ, start_response, OWN_CALL_STATUS, "text/plain", OWN_CALL_BODY)
    visit = environ[VISIT] = Visit()
    own_headers: list[tuple[str, str]] = []

    def start_through(
        status: str, headers: list[tuple[str, str]], exc_info: Any = None
    ) -> Callable[[bytes], object]:
        nonlocal own_headers
        own_headers = headers
        if visit.is_open:
            run(visit.respond(int(status[:3])))
        if visit.shown is not None:
            taken = {name.lower() for name, _ in headers}
            added = [pair for pair in visit.shown.headers.items() if pair[0] not in taken]
            headers = headers + added
        return start_response(status, headers, exc_info)

    try:
        body = app(environ, start_through)
    except BaseException:
        run(visit.end())
        raise
    # Wrapping a body keeps the server from using sendfile, so only a slot is worth it.
    if visit.is_open and visit.holds_slot():
        lengths = [value for name, value in own_headers if name.lower() == "content-length"]
        return SlotBody(body, visit, int(lengths[0]) if lengths else None)
    return body


class SlotBody:
    """A body that releases its request's slots, even if it is never read."""

    def __init__(self, body: Iterable[bytes], visit: Visit, length: int | None) -> None:
        self._body = body
        self._visit = visit
        self._length = length

    def __iter__(self) -> Iterator[bytes]:
        sent = 0
        for chunk in self._body:
            sent += len(chunk)
            # With this chunk the client has its response, and may send its next request at once.
            if sent == self._length:
                run(self._visit.end())
            yield chunk
        run(self._visit.end())

    def close(self) -> None:
        try:
            if hasattr(self._body, "close"):
                self._body.close()
        finally:
            run(self._visit.end())


class Headers(LazyHeaders):
    __slots__ = ("_environ",)

    def __init__(self, environ: WSGIEnvironment) -> None:
        self._environ = environ

    def _find(self, name: str) -> str | None:
        name = name.upper().replace("-", "_")
        return self._environ.get(name if name in UNPREFIXED else f"HTTP_{name}")

    def __iter__(self) -> Iterator[str]:
        for name in self._environ:
            if name.startswith("HTTP_") or name in UNPREFIXED:
                yield name.removeprefix("HTTP_").replace("_", "-").lower()


class WsgiRequest(Request):
    __slots__ = ()

    _proxy_setting = (
        "pass proxies=1 to the Limiter, or wrap the application in Werkzeug's ProxyFix, with the"
        " number of your proxies"
    )

    def __init__(self, environ: WSGIEnvironment) -> None:
        self.method = environ["REQUEST_METHOD"]
        self.headers = Headers(environ)
        self.raw = environ

    @property
    def path(self) -> str:
        # WSGI gives the path's bytes as Latin-1, whereas routes and ASGI read them as UTF-8.
        path: str = self.raw.get("SCRIPT_NAME", "") + self.raw.get("PATH_INFO", "")
        return path.encode("latin-1").decode(errors="replace")

    def _peer(self) -> str | None:
        address: str | None = self.raw.get("REMOTE_ADDR")
        return address
