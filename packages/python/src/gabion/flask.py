"""Limits for Flask. Importing this module needs Flask."""

import functools
import sys
from collections.abc import Callable
from typing import Any, Unpack

import flask
from werkzeug.exceptions import HTTPException, default_exceptions

from . import _limiter
from ._blocking import run
from ._limit import Limit
from ._limiter import EXEMPT, WRAPPER, LimiterOptions, LimitOptions
from ._visit import HANDLER_FAILED, VISIT
from .wsgi import WsgiRequest, see_through

__all__ = ["Limiter"]


class Limiter(_limiter.Limiter):
    """`Limiter("shop", app)` gives the decorator `limit`, and applies `default` and `policy`.

    `key`, `cost` and `on_denied` get Flask's own request.
    """

    def __init__(
        self, name: str, app: flask.Flask | None = None, **options: Unpack[LimiterOptions]
    ) -> None:
        super().__init__(name, **options)
        if app is not None:
            self.init_app(app)

    def init_app(self, app: flask.Flask) -> None:
        """Applies `default` and `policy`. A limit with a `key` runs after all `before_request`."""
        app.wsgi_app = functools.partial(see_through, app.wsgi_app)  # type: ignore[method-assign]
        limits = self._for_every_request
        early = [limit for limit in limits if not limit.needs_user]
        app.before_request(functools.partial(self._check_every_request, app, early))
        if later := [limit for limit in limits if limit.needs_user]:
            check = functools.partial(self._check_after, app.preprocess_request, app, later)
            app.preprocess_request = check  # type: ignore[method-assign]

    def _check_after(
        self, sign_in: Callable[[], Any], app: flask.Flask, limits: list[Limit]
    ) -> Any:
        """The limits also count a request that `sign_in` ends, such as one with a wrong token."""

        def check_refused() -> Any:
            if flask.request.environ[VISIT].is_denied():
                return None
            return self._check_every_request(app, [limit.lenient for limit in limits])

        try:
            refusal = sign_in()
        except Exception:
            if (denial := check_refused()) is None:
                raise
            return denial
        if refusal is None:
            return self._check_every_request(app, limits)
        return refusal if (denial := check_refused()) is None else denial

    def _check_every_request(self, app: flask.Flask, limits: list[Limit]) -> Any:
        if not self._is_started:
            self._start()
        request = FlaskRequest()
        endpoint = request._request.endpoint
        view = app.view_functions.get(endpoint or "")
        # Flask has the handler without its limit, because `limit` stands above `route`.
        if WRAPPER in getattr(view, "__dict__", ()):
            raise RuntimeError(f"write @limiter.limit below the route's decorator of {endpoint}")
        if not limits or endpoint == "static" or hasattr(view, EXEMPT):
            return None
        if any(hasattr(app.blueprints[name], EXEMPT) for name in request._request.blueprints):
            return None
        for limit in limits:
            if (response := enforce(limit, request)) is not None:
                return response
        return None

    def limit[F: Callable[..., Any] | flask.Blueprint](
        self, rate: str | None = None, **options: Unpack[LimitOptions]
    ) -> Callable[[F], F]:
        """Limits one view, or all views of a blueprint together.

        Write it below `@app.get(...)`, and below a decorator whose user its `key` reads.
        """
        limit_view = self._decorator(with_limit, rate, **options)

        def decorate(target: Any) -> Any:
            if not isinstance(target, flask.Blueprint):
                return limit_view(target)

            def proceed() -> None:
                return None

            proceed.__module__ = target.import_name
            proceed.__name__ = target.name
            target.before_request(limit_view(proceed))
            return target

        return decorate


class FlaskRequest(WsgiRequest):
    __slots__ = ("_request",)

    def __init__(self) -> None:
        proxy: Any = flask.request
        self._request: flask.Request = proxy._get_current_object()
        super().__init__(self._request.environ)

    def _native(self) -> flask.Request:
        return self._request

    def _route(self) -> str | None:
        rule = self._request.url_rule
        return rule.rule if rule else None

    def _reaches_handler(self) -> bool:
        return not getattr(self._request.url_rule, "provide_automatic_options", False)

    def _user(self) -> object:
        flask_login = sys.modules.get("flask_login")
        if flask_login is None or not hasattr(flask.current_app, "login_manager"):
            return None
        return flask_login.current_user.get_id()


def enforce(limit: Limit, request: FlaskRequest) -> Any:
    """Returns the response of a denial, and `None` for an admission."""
    visit = request.raw.get(VISIT)
    if visit is None:
        raise RuntimeError("the Limiter needs its application: Limiter(name, app) or init_app(app)")
    decision = run(limit.check(request, visit))
    if decision.allowed:
        return None
    response = run(limit.own_response(request, decision))
    # Werkzeug has no exception for some statuses, such as 402.
    if response is None and (decision.body or decision.status not in default_exceptions):
        content_type, body = decision._denial()
        return flask.Response(body, decision.status, content_type=content_type)
    return handled(default_exceptions[decision.status]()) if response is None else response


def handled(denial: HTTPException) -> Any:
    """The answer of the error handlers, unless a handler of all exceptions takes it for a crash."""
    app = flask.current_app
    try:
        raise denial
    except HTTPException:
        response = app.make_response(app.handle_user_exception(denial))
    return denial.get_response() if response.status_code == HANDLER_FAILED else response


def with_limit(view: Callable[..., Any], limit: Limit) -> Callable[..., Any]:
    @functools.wraps(view)
    def limited(*args: Any, **arguments: Any) -> Any:
        response = enforce(limit, FlaskRequest())
        if response is not None:
            return response
        return flask.current_app.ensure_sync(view)(*args, **arguments)

    return limited
