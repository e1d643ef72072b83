"""WSGI middleware, for Flask, Django and others."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from urllib3 import HTTPHeaderDict

from ._client import Client
from ._protocol import Descriptors
from ._request import DENIAL_BODY, Request, by_address, denial_headers, plain_address

__all__ = ["RateLimitMiddleware"]


class RateLimitMiddleware:
    """Answers 429 to the requests that gabiond denies, and adds its headers to the others.

    The application finds the decision in `environ["gabion"]`. A slot is released after the body.
    """

    def __init__(
        self,
        app: WSGIApplication,
        *,
        key: Callable[[Request], Descriptors] = by_address,
        cost: Callable[[Request], float] = lambda _: 1,
        client: Client | None = None,
    ) -> None:
        self.app = app
        self.key = key
        self.cost = cost
        self.client = client or Client()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        request = _request_of(environ)
        decision = self.client.check(self.key(request), cost=self.cost(request))
        if not decision.allowed:
            start_response("429 Too Many Requests", list(denial_headers(decision).items()))
            return [] if request.method == "HEAD" else [DENIAL_BODY]

        def start_with_headers(
            status: str, own: list[tuple[str, str]], exc_info: Any = None
        ) -> Callable[[bytes], object]:
            # A limit nearer to the route has set its own headers, perhaps for a denial.
            taken = {name.lower() for name, _ in own}
            added = [pair for pair in decision.headers.items() if pair[0] not in taken]
            return start_response(status, own + added, exc_info)

        environ["gabion"] = decision
        try:
            body = self.app(environ, start_with_headers)
        except BaseException:
            self.client.finish(decision)
            raise
        # Wrapping a body keeps the server from using sendfile, so only a slot is worth it.
        return _Closing(body, lambda: self.client.finish(decision)) if decision.slot else body


class _Closing:
    """A body that calls a function when the server closes it, even if it was never read."""

    def __init__(self, body: Iterable[bytes], on_close: Callable[[], None]) -> None:
        self._body = body
        self._on_close = on_close

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._body)

    def close(self) -> None:
        try:
            if hasattr(self._body, "close"):
                self._body.close()
        finally:
            self._on_close()


def _request_of(environ: WSGIEnvironment) -> Request:
    headers = {
        name.removeprefix("HTTP_").replace("_", "-").lower(): value
        for name, value in environ.items()
        if name.startswith("HTTP_") or name in ("CONTENT_TYPE", "CONTENT_LENGTH")
    }
    # WSGI gives the path's bytes as Latin-1, whereas routes and ASGI read them as UTF-8.
    raw_path = environ.get("SCRIPT_NAME", "") + environ.get("PATH_INFO", "")
    path = raw_path.encode("latin-1").decode(errors="replace")
    address = plain_address(environ.get("REMOTE_ADDR"))
    return Request(environ["REQUEST_METHOD"], path, address, HTTPHeaderDict(headers), environ)
