"""Limits for Django and its REST framework. Importing this module needs Django.

Under ASGI too, the calls block a thread, in which `key` can read the session and the user.
"""

import functools
import weakref
from collections.abc import Awaitable, Callable, Sequence
from inspect import iscoroutinefunction
from typing import Any, Unpack

from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core import checks
from django.core.exceptions import BadRequest, PermissionDenied, SuspiciousOperation
from django.core.handlers.asgi import ASGIHandler
from django.http import Http404, HttpResponse
from django.utils.deprecation import MiddlewareMixin
from django.utils.module_loading import import_string

from . import _limiter
from ._blocking import run
from ._decision import Decision
from ._limit import Limit
from ._limiter import EXEMPT, LimiterOptions, LimitOptions
from ._request import OWN_CALL_BODY, OWN_CALL_STATUS, awaited
from ._visit import CLIENT_LEFT, HANDLER_FAILED, VISIT, Visit
from .wsgi import WsgiRequest
lazy from ._rest_framework import throttle_of
lazy from .asgi import Receive, Scope, Send, with_lifespan

__all__ = ["Limiter"]

STATUSES = {Http404: 404, PermissionDenied: 403, BadRequest: 400, SuspiciousOperation: 400}

_limiters: weakref.WeakSet[Limiter] = weakref.WeakSet()


class Limiter(_limiter.Limiter):
    """`Limiter("shop")` gives the decorator `limit`, and throttles for the REST framework.

    To apply `default` and `policy`, end the setting `MIDDLEWARE` with the path of this object.
    `key`, `cost` and `on_denied` get the framework's own request.
    """

    sync_capable = True
    async_capable = True

    def __init__(self, name: str, **options: Unpack[LimiterOptions]) -> None:
        super().__init__(name, **options)
        _limiters.add(self)

    def __call__(self, get_response: Callable[..., Any]) -> Middleware:
        return Middleware(get_response, self)

    def limit[F: Callable[..., Any]](
        self, rate: str | None = None, **options: Unpack[LimitOptions]
    ) -> Callable[[F], F]:
        """Limits one view."""
        return self._decorator(with_limit, rate, **options)

    def throttle(self, rate: str | None = None, **options: Unpack[LimitOptions]) -> type:
        """A class for the REST framework's `throttle_classes`, which sees its signed-in user."""
        return throttle_of(self._limit(rate, **options))


class DjangoRequest(WsgiRequest):
    __slots__ = ("_request",)

    _proxy_setting = "pass proxies=1 to the Limiter, with the number of your proxies"

    def __init__(self, request: Any) -> None:
        super().__init__(request.META)
        self._request = request

    @property
    def path(self) -> str:
        return str(self._request.path)

    def _native(self) -> Any:
        return self._request

    def _route(self) -> str | None:
        match = self._request.resolver_match
        return f"/{match.route}" if match else None

    def _user(self) -> object:
        return getattr(getattr(self._request, "user", None), "pk", None)

    async def _resolve(self, result: Awaitable[Any]) -> Any:
        return async_to_sync(awaited)(result)


def begin(request: Any) -> Visit | None:
    """Returns a new visit, which the caller must end, unless the request has one."""
    if VISIT in request.META:
        return None
    visit = request.META[VISIT] = Visit()
    return visit


def check(limit: Limit, native: Any) -> tuple[Decision, Any]:
    """The decision, and for a denial the response of `on_denied` or of the rule, if any."""
    request = DjangoRequest(native)
    decision = run(limit.check(request, native.META[VISIT]))
    if decision.allowed:
        return decision, None
    response = run(limit.own_response(request, decision))
    if response is None and decision.body is not None:
        response = denial_of(decision)
    return decision, response


def denial_of(decision: Decision) -> Any:
    content_type, body = decision._denial()
    return HttpResponse(body, content_type=content_type, status=decision.status)


def enforce(limit: Limit, request: Any) -> Any:
    """Returns the response of a denial, and `None` for an admission."""
    if DjangoRequest(request)._is_own_call():
        return HttpResponse(OWN_CALL_BODY, content_type="text/plain", status=OWN_CALL_STATUS)
    decision, response = check(limit, request)
    return denial_of(decision) if response is None and not decision.allowed else response


def conclude(visit: Visit | None, response: Any) -> Any:
    if visit is None or visit.shown is None:
        return response
    for name, value in visit.shown.headers.items():
        response.headers.setdefault(name, value)
    if visit.is_open and response.streaming:
        run(visit.respond(response.status_code))
        close = response.close

        def close_and_release() -> None:
            run(visit.end())
            close()

        response.close = close_and_release
    elif visit.is_open:
        run(visit.end(response.status_code))
    return response


def fail(visit: Visit | None, error: BaseException) -> None:
    """Ends a request with the status that the framework will give to its error."""
    if visit is None:
        return
    statuses = [status for kind, status in STATUSES.items() if isinstance(error, kind)]
    other = HANDLER_FAILED if isinstance(error, Exception) else CLIENT_LEFT
    run(visit.end(statuses[0] if statuses else getattr(error, "status_code", other)))


class Middleware(MiddlewareMixin):  # type: ignore[misc]
    def __init__(self, get_response: Callable[..., Any], limiter: Limiter) -> None:
        super().__init__(get_response)
        self._limiter = limiter
        self._attribute = f"gabion_visit_{id(self)}"

    def process_request(self, request: Any) -> None:
        setattr(request, self._attribute, begin(request))

    def process_view(self, request: Any, view: Any, *_: object) -> Any:
        limiter = self._limiter
        if not limiter._is_started:
            limiter._start()
        if hasattr(view, EXEMPT) or hasattr(getattr(view, "view_class", None), EXEMPT):
            return None
        for limit in limiter._for_every_request:
            if (response := enforce(limit, request)) is not None:
                return response
        return None

    def process_response(self, request: Any, response: Any) -> Any:
        return conclude(getattr(request, self._attribute), response)

    async def __acall__(self, request: Any) -> Any:
        try:
            return await super().__acall__(request)
        except BaseException as error:
            # Django cancels a request whose client has left, and then has no response.
            await sync_to_async(fail)(getattr(request, self._attribute, None), error)
            raise


def request_among(args: Sequence[Any]) -> Any:
    """A method of a class-based view has the request after `self`."""
    return args[0] if hasattr(args[0], "META") else args[1]


def with_limit(view: Callable[..., Any], limit: Limit) -> Callable[..., Any]:
    @functools.wraps(view)
    def limited(*args: Any, **arguments: Any) -> Any:
        request = request_among(args)
        visit = begin(request)
        try:
            response = enforce(limit, request)
            if response is None:
                response = view(*args, **arguments)
        except BaseException as error:
            fail(visit, error)
            raise
        return conclude(visit, response)

    @functools.wraps(view)
    async def limited_async(*args: Any, **arguments: Any) -> Any:
        request = request_among(args)
        visit = begin(request)
        try:
            response = await sync_to_async(enforce)(limit, request)
            if response is None:
                response = await view(*args, **arguments)
        except BaseException as error:
            await sync_to_async(fail)(visit, error)
            raise
        return await sync_to_async(conclude)(visit, response)

    return limited_async if iscoroutinefunction(view) else limited


def check_settings(**_: object) -> list[Any]:
    """A system check, which `runserver` and `manage.py check` run."""
    installed = [import_string(path) for path in settings.MIDDLEWARE]
    message = "`default` and `policy` apply only if MIDDLEWARE has the path of their Limiter"
    return [
        checks.Error(message, id="gabion.E001")
        for limiter in _limiters
        if limiter._needs_every_request() and limiter not in installed
    ]


def answer_lifespan() -> None:
    """Makes Django take part in the server's start and stop, which it otherwise refuses."""
    call = ASGIHandler.__call__

    @functools.wraps(call)
    async def call_or_answer(handler: Any, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "lifespan":
            await call(handler, scope, receive, send)
            return
        send = with_lifespan(send, _limiters)
        for _ in ("startup", "shutdown"):
            await send({"type": f"{(await receive())['type']}.complete"})

    ASGIHandler.__call__ = call_or_answer


answer_lifespan()
checks.register(check_settings)
