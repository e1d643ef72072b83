"""A limit as a throttle of Django's REST framework."""

from typing import Any

from rest_framework.exceptions import Throttled

from ._limit import Limit
from .django import begin, check, conclude, fail


def throttle_of(limit: Limit) -> type:
    class Throttle:
        """The framework needs no base class, and importing its own would load the settings."""

        def allow_request(self, request: Any, view: Any) -> bool:
            see_through(request, view)
            decision, view.gabion_denial = check(limit, request)
            if decision.allowed:
                return True
            # Raising spares the request the remaining throttles, which would count it.
            error = Throttled(decision.retry_after)
            error.status_code = decision.status
            raise error

    return Throttle


def see_through(request: Any, view: Any) -> None:
    """A throttle is not told of the response. The view is made for this request, and has hooks."""
    if hasattr(view, "gabion_denial"):
        return
    view.gabion_denial = None
    visit = begin(request)
    finalize_response = view.finalize_response
    raise_uncaught_exception = view.raise_uncaught_exception

    def finalize(request: Any, response: Any, *args: Any, **arguments: Any) -> Any:
        if view.gabion_denial is not None:
            response = view.gabion_denial
        return conclude(visit, finalize_response(request, response, *args, **arguments))

    def raise_uncaught(error: Exception) -> None:
        fail(visit, error)
        raise_uncaught_exception(error)

    view.finalize_response = finalize
    view.raise_uncaught_exception = raise_uncaught
