"""Limits for FastAPI. Importing this module needs FastAPI.

A dependency cannot see its route's response, nor run both before and after the others. So this
module wraps the entry point of every FastAPI application, and the step that runs dependencies.
Limits therefore need no registration, which could be forgotten.
"""

import functools
import inspect
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Unpack

import fastapi.routing
from fastapi import APIRouter, Depends, FastAPI, HTTPException, Request, Response
from fastapi.requests import HTTPConnection
from fastapi.routing import APIRoute
from fastapi.staticfiles import StaticFiles
from starlette.routing import Mount, Route

from . import _limiter
from ._caller import Caller
from ._client import AsyncClient
from ._decision import PHRASES, Decision
from ._limit import Cost, Key, Limit, OnDenied
from ._limiter import EXEMPT, WRAPPER, LimiterOptions, LimitOptions
from ._values import Descriptor
from ._visit import VISIT
from .asgi import App, AsgiRequest, Receive, Scope, Send, limit_of, see_through, with_lifespan

__all__ = ["Limiter", "RateLimit", "by_address"]

LIMITS = "_gabion_limits"
"""The attribute of a handler that has its limits."""
APP_LIMITS = "_gabion_app_limits"
"""The attribute of an application that has its limits for every request."""
PENDING = "gabion.pending"
"""Where the scope has the limits for every request, until they are checked."""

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
        """Applies `default` and `policy` to `app`, and to the applications that it mounts."""
        self._has_app = True
        setattr(app, APP_LIMITS, (*getattr(app, APP_LIMITS, ()), *self._for_every_request))

    def limit[F: Callable[..., Any]](
        self, rate: str | None = None, **options: Unpack[LimitOptions]
    ) -> Callable[[F], F]:
        """Limits one route. Write it below `@app.get(...)`."""
        return self._decorator(with_limit, rate, **options)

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
    raise HTTPException(decision.status, PHRASES.get(decision.status, "Denied"), decision.headers)


def dependency_of(limit: Limit) -> Any:
    async def rate_limit(request: HTTPConnection) -> Decision:
        return await enforce(limit, request)

    return Depends(rate_limit)


def with_limit(handler: Callable[..., Any], limit: Limit) -> Callable[..., Any]:
    """Marks a wrapper, since other routes may have the same handler."""

    # FastAPI looks through `wraps` to see whether it must iterate the result.
    def limited(*args: Any, **arguments: Any) -> Any:
        return handler(*args, **arguments)

    async def limited_async(*args: Any, **arguments: Any) -> Any:
        return await handler(*args, **arguments)

    wrapper = limited_async if inspect.iscoroutinefunction(handler) else limited
    functools.update_wrapper(wrapper, handler)
    setattr(wrapper, LIMITS, (limit, *getattr(handler, LIMITS, ())))
    return wrapper


def take_limits(scope: Scope) -> tuple[Limit, ...]:
    """The limits of a request that has been routed."""
    endpoint = scope.get("endpoint")
    own: tuple[Limit, ...] = getattr(endpoint, LIMITS, ())
    for_every_request: tuple[Limit, ...] = scope.pop(PENDING, ())
    return own if hasattr(endpoint, EXEMPT) else for_every_request + own


def wrap_dependencies() -> None:
    """Dependencies sign the user in, so a limit that needs the user runs after them.

    It also runs if one of them fails. A wrong password would otherwise go uncounted.
    """
    routing: Any = fastapi.routing
    solve = routing.solve_dependencies

    @functools.wraps(solve)
    async def solve_within_limits(*, request: HTTPConnection | None, **arguments: Any) -> Any:
        if request is None:  # the dependencies of the lifespan
            return await solve(request=request, **arguments)
        later = []
        for limit in take_limits(request.scope):
            if limit.needs_user:
                later.append(limit)
            else:
                await enforce(limit, request)
        try:
            solved = await solve(request=request, **arguments)
        except Exception:
            visit = request.scope.get(VISIT)
            if visit is not None and not visit.is_denied():
                for limit in later:
                    await enforce(limit.lenient, request)
            raise
        for limit in later:
            await enforce(limit.lenient if solved.errors else limit, request)
        return solved

    routing.solve_dependencies = solve_within_limits


async def handle_within_limits(handle: App, scope: Scope, receive: Receive, send: Send) -> None:
    if scope["type"] == "http":
        for limit in take_limits(scope):
            await enforce(limit.lenient, Request(scope))
    await handle(scope, receive, send)


def wrap_other_routes(app: FastAPI) -> None:
    """Limits the requests that have no dependencies, except those for static files."""
    app.router.default = functools.partial(handle_within_limits, app.router.default)
    route: Any
    for route in app.routes:
        is_plain = isinstance(route, Route | Mount) and not isinstance(route, APIRoute)
        if is_plain and not isinstance(route.app, FastAPI | APIRouter | StaticFiles):
            route.handle = functools.partial(handle_within_limits, route.handle)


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
        for call in calls_of(getattr(route, "dependant", None)):
            if hasattr(call, LIMITS):
                raise RuntimeError(f"{call.__qualname__} is no route; use limiter.dependency")


def calls_of(dependant: Any) -> Iterator[Any]:
    """A route's dependencies, and theirs."""
    for dependency in getattr(dependant, "dependencies", ()):
        yield dependency.call
        yield from calls_of(dependency)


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
            wrap_other_routes(app)
            app.exception_handlers[OwnDenial] = OwnDenial.handle
        if limits := getattr(app, APP_LIMITS, None):
            scope[PENDING] = scope.get(PENDING, ()) + limits
        if scope["type"] == "http" and VISIT not in scope:
            await see_through(functools.partial(call, app), scope, receive, send)
        elif scope["type"] == "lifespan":
            await call(app, scope, receive, with_lifespan(send, _limiters))
        else:
            await call(app, scope, receive, send)

    FastAPI.__call__ = call_through  # type: ignore[method-assign,assignment]


wrap_entry_point()
wrap_dependencies()
