"""Limits for FastAPI. Importing this module needs FastAPI.

A dependency cannot see its route's response, so this module wraps the entry point of every FastAPI
application. Limits therefore need no registration, which could be forgotten.
"""

import functools
import inspect
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Unpack

from fastapi import Depends, FastAPI, HTTPException, Response
from fastapi.requests import HTTPConnection
from fastapi.routing import APIRoute

from . import _limiter
from ._caller import Caller
from ._client import AsyncClient
from ._decision import Decision
from ._limit import Cost, Key, Limit, OnDenied
from ._limiter import EXEMPT, WRAPPER, LimiterOptions, LimitOptions
from ._values import Descriptor
from ._visit import VISIT
from .asgi import AsgiRequest, Receive, Scope, Send, limit_of, see_through, with_lifespan

__all__ = ["Limiter", "RateLimit", "by_address"]

_limiters: weakref.WeakSet[Limiter] = weakref.WeakSet()


class Limiter(_limiter.Limiter):
    """`Limiter("shop")` gives the decorator `limit`. With `app`, it also limits every request.

    `key`, `cost` and `on_denied` get FastAPI's own request, with its `state` and `path_params`.
    """

    def __init__(
        self, name: str, app: FastAPI | None = None, **options: Unpack[LimiterOptions]
    ) -> None:
        super().__init__(name, **options)
        self._has_app = False
        _limiters.add(self)
        if app is not None:
            self.init_app(app)

    def init_app(self, app: FastAPI) -> None:
        """Applies `default` and `policy` to the routes that `app` gets from now on."""
        self._has_app = True
        if not self._for_every_request:
            return
        pages = (app.openapi_url, app.docs_url, app.redoc_url, app.swagger_ui_oauth2_redirect_url)
        routes = routes_of(app.routes)
        if any(isinstance(route, APIRoute) and route.path not in pages for route in routes):
            raise ValueError("give the application to the Limiter before it gets its routes")
        app.router.dependencies.append(Depends(self._check_every_request))

    async def _check_every_request(self, request: HTTPConnection) -> None:
        if not hasattr(request.scope.get("endpoint"), EXEMPT):
            for limit in self._for_every_request:
                await enforce(limit, request)

    def limit[F: Callable[..., Any]](
        self, rate: str | None = None, **options: Unpack[LimitOptions]
    ) -> Callable[[F], F]:
        """Limits one route, after its other dependencies. Write it below `@app.get(...)`."""
        return self._decorator(with_dependency, rate, **options)

    def dependency(self, rate: str | None = None, **options: Unpack[LimitOptions]) -> Any:
        """A limit for `dependencies=[...]` of a router or a route. Its value is the decision."""
        return dependency_of(self._limit(rate, **options))

    def _caller(self) -> Caller:
        return self.async_client._caller


class RateLimit:
    """`Depends(RateLimit())` raises a 429 if gabiond denies, and otherwise gives the decision."""

    def __init__(
        self,
        *,
        key: Key | None = None,
        cost: Cost = 1,
        client: AsyncClient | None = None,
        rules: Sequence[str] | None = None,
        on_denied: OnDenied | None = None,
    ) -> None:
        self._limit = limit_of(client, key, cost, rules, on_denied)

    async def __call__(self, request: HTTPConnection) -> Decision:
        return await enforce(self._limit, request)


def by_address(request: HTTPConnection) -> Descriptor:
    """The default `key` of `RateLimit`."""
    return {"address": AsgiRequest(request.scope).address}


class FastApiRequest(AsgiRequest):
    __slots__ = ("_request",)

    def __init__(self, request: HTTPConnection) -> None:
        super().__init__(request.scope)
        self._request = request

    def _native(self) -> HTTPConnection:
        return self._request

    def _route(self) -> str | None:
        return getattr(self.raw.get("route"), "path", None)

    def _user(self) -> object:
        user = self.raw.get("user")
        if not getattr(user, "is_authenticated", False):
            return None
        try:
            return user.identity
        except NotImplementedError:
            return user.display_name


class OwnDenial(Exception):
    """Carries the response of a rule or of `on_denied` out of a dependency."""

    def __init__(self, response: Response) -> None:
        self.response = response

    @staticmethod
    async def handle(_: HTTPConnection, denial: OwnDenial) -> Response:
        return denial.response


async def enforce(limit: Limit, connection: HTTPConnection) -> Decision:
    # A router's dependencies also run for its WebSocket routes.
    if connection.scope["type"] != "http":
        return Decision(allowed=True)
    request = FastApiRequest(connection)
    decision = await limit.check(request, connection.scope[VISIT])
    if decision.allowed:
        return decision
    response = await limit.own_response(request, decision)
    if response is None and decision.body is not None:
        response = Response(decision.body, decision.status, media_type=decision.content_type)
    if response is not None:
        raise OwnDenial(response)
    raise HTTPException(decision.status, headers=decision.headers)


def dependency_of(limit: Limit) -> Any:
    async def rate_limit(request: HTTPConnection) -> Decision:
        return await enforce(limit, request)

    return Depends(rate_limit)


def with_dependency(handler: Callable[..., Any], limit: Limit) -> Callable[..., Any]:
    """Gives the handler a last parameter, by which FastAPI runs the limit as a dependency."""
    signature = inspect.signature(handler)
    name = f"gabion_limit_{len(signature.parameters)}"

    # FastAPI looks through `wraps` to see whether it must await or iterate the result.
    @functools.wraps(handler)
    def limited(*args: Any, **arguments: Any) -> Any:
        arguments.pop(name, None)
        return handler(*args, **arguments)

    added = inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=dependency_of(limit))
    # Sorting is stable, and puts `**kwargs` last.
    parameters = sorted([*signature.parameters.values(), added], key=lambda one: one.kind)
    limited.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return limited


def check_setup(app: FastAPI) -> None:
    """Refuses to serve an application whose limits would silently do nothing."""
    for limiter in _limiters:
        if limiter._needs_every_request() and not limiter._has_app:
            raise RuntimeError("`default` and `policy` need the application: Limiter(name, app)")
    for route in routes_of(app.routes):
        endpoint: Any = getattr(route, "endpoint", None)
        if WRAPPER in getattr(endpoint, "__dict__", ()):
            raise RuntimeError(
                f"write @limiter.limit below the route's decorator of {endpoint.__qualname__}"
            )


def routes_of(routes: Sequence[Any]) -> Iterator[Any]:
    """Also those of included routers."""
    for route in routes:
        yield route
        yield from routes_of(getattr(getattr(route, "original_router", None), "routes", ()))


def wrap_entry_point() -> None:
    call = FastAPI.__call__

    @functools.wraps(call)
    async def call_through(app: FastAPI, scope: Scope, receive: Receive, send: Send) -> None:
        if app.middleware_stack is None:
            check_setup(app)
            app.exception_handlers[OwnDenial] = OwnDenial.handle
        if scope["type"] == "http" and VISIT not in scope:
            await see_through(functools.partial(call, app), scope, receive, send)
        elif scope["type"] == "lifespan":
            await call(app, scope, receive, with_lifespan(send, _limiters))
        else:
            await call(app, scope, receive, send)

    FastAPI.__call__ = call_through  # type: ignore[method-assign,assignment]


wrap_entry_point()
