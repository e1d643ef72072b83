"""One limit at one place of an application: what it asks gabiond about a request."""

import copy
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from inspect import isawaitable
from typing import Any, Self
from urllib.parse import quote

from ._caller import Caller, Question
from ._decision import Decision
from ._request import Request
from ._values import key_text
from ._visit import Visit

Key = Callable[[Any], Any]
"""Gets a request, and may be asynchronous."""
Cost = float | Callable[[Any], Any]
OnDenied = Callable[[Any, Decision], Any]

SKIP: list[object] = []
# Rules take a path as it was sent, whereas servers decode it. These characters need no escape.
PATH_CHARACTERS = "/:@!$&'()*+,;="


class Limit:
    """Asks the rules of a policy, with only the attributes that `key` returns."""

    def __init__(
        self,
        caller: Caller,
        question: Question,
        key: Key | None,
        cost: Cost = 1,
        on_denied: OnDenied | None = None,
        proxies: int = 0,
        methods: Sequence[str] | None = None,
    ) -> None:
        if key is not None and not callable(key):
            raise TypeError(f"key must be a function of the request, not {key!r}")
        if isinstance(methods, str):
            raise TypeError(f"methods must be a list, such as [{methods!r}]")
        self._caller = caller
        self._question = question
        self._key = key
        self._cost = cost
        self._on_denied = on_denied
        self._proxies = proxies
        self._methods = None if methods is None else {method.upper() for method in methods}
        # Frameworks run the handler of GET for HEAD too.
        if self._methods and "GET" in self._methods:
            self._methods.add("HEAD")
        self.needs_user = key is not None or callable(cost)
        """Whether it calls a function, which may read what signing in adds to the request."""

    @cached_property
    def lenient(self) -> Self:
        """This limit for a request that has not signed in. If `key` fails, the address counts."""
        limit = copy.copy(self)
        if self._key is not None:
            limit._key = or_else(self._key, None)
        if callable(self._cost):
            limit._cost = or_else(self._cost, 1)
        return limit

    def _with_key(self, request: Request, key: object) -> object:
        """The attributes of a request for which `key` has returned this."""
        return key

    def _without_key(self, request: Request) -> object:
        return {"address": request._counted_address(self._proxies)}

    def _of_preflight(self, request: Request) -> object:
        """A preflight has none of its user's credentials, so it counts only by its address."""
        return self._without_key(request)

    async def check(self, request: Request, visit: Visit) -> Decision:
        cost: Any = self._cost
        if self._methods is not None and request.method not in self._methods:
            return Decision(allowed=True)
        if request.method == "OPTIONS" and request._is_preflight():
            attributes = self._of_preflight(request)
            cost = 1
        elif self._key is None:
            attributes = self._without_key(request)
        else:
            key = self._key(request._native())
            if type(key) is not dict and isawaitable(key):
                key = await request._resolve(key)
            attributes = self._with_key(request, key)
        if callable(cost):
            cost = cost(request._native())
            if isawaitable(cost):
                cost = await request._resolve(cost)
        caller = self._caller
        question = self._question
        earlier = "" if visit.shown is None else visit.earlier_calls(caller, question.domain)
        decision = await caller.check(question, attributes, cost, None, earlier)
        if decision.allowed:
            visit.admit(caller, decision)
        else:
            await visit.deny(decision)
        # A handler passes this to `finish`, so a later limit must not hide a reservation.
        if not (other := request.raw.get("gabion")) or decision.slot or not other.slot:
            request.raw["gabion"] = decision
        return decision

    async def own_response(self, request: Request, decision: Decision) -> Any:
        """What `on_denied` returns for a denial, if anything."""
        if self._on_denied is None:
            return None
        response = self._on_denied(request._native(), decision)
        return await request._resolve(response) if isawaitable(response) else response


def or_else(function: Callable[[Any], Any], fallback: object) -> Callable[[Any], Any]:
    async def awaited_or_else(result: Any) -> object:
        try:
            return await result
        except Exception:
            return fallback

    def call(request: Any) -> object:
        try:
            result = function(request)
        except Exception:
            return fallback
        return awaited_or_else(result) if isawaitable(result) else result

    return call


class PolicyLimit(Limit):
    """Asks the rules of a policy, with the request's standard attributes and those of `key`."""

    def _of_preflight(self, request: Request) -> dict[str, object]:
        address = request._counted_address(self._proxies)
        attributes: dict[str, object] = {
            "address": address,
            "remote_address": address,
            "method": request.method,
            "path": quote(request.path, safe=PATH_CHARACTERS, errors="replace"),
        }
        if route := request._route():
            attributes["route"] = route
        return attributes

    def _without_key(self, request: Request) -> dict[str, object]:
        attributes = self._of_preflight(request)
        if (user := request._user()) is not None:
            attributes["user"] = user
        return attributes

    def _with_key(self, request: Request, key: object) -> object:
        standard = self._without_key(request)
        if isinstance(key, list | tuple) and all(isinstance(one, dict) for one in key):
            return [standard | one for one in key]
        # The same function can then serve the limits in the code, whose key is a plain value.
        if not isinstance(key, Mapping):
            is_missing = key is None or key == ""
            return standard | {"key": standard["address"] if is_missing else key_text(key)}
        return standard | dict(key)


class CodeLimit(Limit):
    """A limit that the code states. It counts by `key` if it has one, and else by the address."""

    may_skip = True
    """False for a login, whose JSON body could supply the empty list as the key."""

    def _without_key(self, request: Request) -> object:
        return {"remote_address": request._counted_address(self._proxies)}

    def _of_preflight(self, request: Request) -> object:
        if self._key is None:
            return self._without_key(request)
        # The users behind one address would otherwise share a limit that is meant for each.
        return self._with_key(request, None) if request._reaches_handler() else SKIP

    def _with_key(self, request: Request, key: object) -> object:
        if key is None or key == "" or (not self.may_skip and key == SKIP):
            address = request._counted_address(self._proxies)
            return {"key": address, "remote_address": address}
        if type(key) is not str:
            if key == SKIP:
                return SKIP
            key = key_text(key)
        # The address is there for the bans of networks.
        return {"key": key, "remote_address": request._address(self._proxies)}
