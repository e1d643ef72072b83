"""An application's limits, and the gabiond that counts them."""

import os
import re
import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, TypedDict, Unpack

from ._blocking import run
from ._caller import Caller, OnError, Question, domain_of_code
from ._client import AsyncClient, Client
from ._limit import CodeLimit, Cost, Key, Limit, OnDenied, PolicyLimit
from ._rates import named_rules, rule_options, whole_number
from ._service import Service, Urls, token_of, urls_of

APPLICATION_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,39}")
# The attributes by which decorators mark a handler. `functools.wraps` copies them.
EXEMPT = "_gabion_exempt"
LIMIT_COUNT = "_gabion_limit_count"
WRAPPER = "_gabion_wrapper"


class LimiterOptions(TypedDict, total=False):
    default: str | None
    policy: str | os.PathLike[str] | None
    key: Key | None
    on_denied: OnDenied | None
    proxies: int
    url: Urls
    domain: str
    timeout: float | None
    on_error: OnError
    token: str | None
    enabled: bool


class LimitOptions(TypedDict, total=False):
    name: str | None
    """Shown in the console. Limits with one name share their counts."""
    key: Key | None
    cost: Cost
    burst: int | None
    concurrency: int | None
    statuses: Sequence[int] | None
    """The only statuses that count, such as `[401]` for failed logins."""
    methods: Sequence[str] | None
    rules: Sequence[str] | None
    """The rules of the policy to ask, in place of a rate."""


class Limiter:
    """Holds limits that all workers of an application share.

    This class serves programs without a framework, through `declare` and `client`. The subclasses
    in `gabion.fastapi`, `gabion.flask` and `gabion.django` also limit requests.
    """

    def __init__(
        self,
        name: str,
        *,
        default: str | None = None,
        policy: str | os.PathLike[str] | None = None,
        key: Key | None = None,
        on_denied: OnDenied | None = None,
        proxies: int = 0,
        url: Urls = None,
        domain: str = "api",
        timeout: float | None = None,
        on_error: OnError = "allow",
        token: str | None = None,
        enabled: bool = True,
    ) -> None:
        """`name` selects the application's gabiond and its counts, so keep it through deploys.

        Every request meets the rate `default` and the rules in the file `policy`. Without `url` or
        $GABIOND_URL, the package runs gabiond. Otherwise that gabiond has the policy.
        """
        if not isinstance(name, str) or not APPLICATION_NAME.fullmatch(name):
            raise ValueError(
                f"a Limiter needs a name such as 'shop', of up to 40 letters, digits, _, . or -,"
                f" not {name!r}"
            )
        if not isinstance(enabled, bool):
            raise TypeError(f"enabled must be True or False, not {enabled!r}")
        path = None if policy is None else Path(policy).absolute()
        self._service = Service(urls_of(url), token_of(token), name, path)
        self._service.is_enabled = enabled
        self._domain = domain
        self._timeout = timeout
        self._on_error: OnError = on_error
        self._key = key
        self._on_denied = on_denied
        self._proxies = whole_number("proxies", proxies, 0, 100)
        self._is_started = False
        self._places: dict[str, tuple[str, int]] = {}
        """The file and line of the decorator that has each implied name."""
        self.client = Client._of(self._service, domain, timeout, on_error)
        """A client of the same gabiond, which also knows the limits from code by their names."""
        self._for_every_request: list[Limit] = []
        if default is not None:
            self._for_every_request.append(self._limit(default, name="default"))
        if path is not None:
            self._for_every_request.append(self._limit(None))
        self._has_default = default is not None
        self._routes_ask_policy = False
        if enabled and self._service.sidecar:
            self._service.sidecar.check()

    @cached_property
    def async_client(self) -> AsyncClient:
        """As `client`, for asyncio."""
        return AsyncClient._of(self._service, self._domain, self._timeout, self._on_error)

    @property
    def enabled(self) -> bool:
        """While this is false, every request is admitted without a call."""
        return self._service.is_enabled

    @enabled.setter
    def enabled(self, enabled: bool) -> None:
        self._service.is_enabled = enabled

    def declare(
        self,
        name: str,
        rate: str | None = None,
        *,
        burst: int | None = None,
        concurrency: int | None = None,
        statuses: Sequence[int] | None = None,
    ) -> None:
        """Adds a limit for the client's own calls, as in `client.wait("acme", rules=[name])`."""
        self._declare(name, "key", rule_options(rate, burst, concurrency, statuses))

    def exempt[F](self, handler: F) -> F:
        """Spares a handler the limits for every request, as a health check needs."""
        setattr(handler, EXEMPT, True)
        return handler

    def _caller(self) -> Caller:
        """What the framework's requests wait with."""
        return self.client._caller

    def _needs_every_request(self) -> bool:
        """Whether an option would have no effect unless every request passes this Limiter."""
        has_policy = self._service.policy is not None
        return self._has_default or (has_policy and not self._routes_ask_policy)

    def _start(self) -> None:
        """Lets a host join its cluster at its first request, even if no limit applies to that."""
        self._is_started = True
        run(self.client._caller.prepare())

    def _declare(self, name: str, by: str, options: Sequence[dict[str, Any]]) -> list[str]:
        if not options:
            raise ValueError("a limit needs a rate such as '5/minute', concurrency or rules")
        rules = {rule["name"]: rule for rule in named_rules(name, by, options)}
        known = self._service.limits
        if name in known and any(known.get(own) != rule for own, rule in rules.items()):
            raise ValueError(f"two different limits have the name {name!r}; pass another `name`")
        known.update(rules)
        return list(rules)

    def _limit(
        self,
        rate: str | None,
        *,
        name: str | None = None,
        key: Key | None = None,
        cost: Cost = 1,
        burst: int | None = None,
        concurrency: int | None = None,
        statuses: Sequence[int] | None = None,
        methods: Sequence[str] | None = None,
        rules: Sequence[str] | None = None,
        implied_name: str | None = None,
    ) -> Limit:
        key = key or self._key
        options = rule_options(rate, burst, concurrency, statuses)
        if options and rules is not None:
            raise ValueError("a limit has either a rate or the rules of a policy")
        kind: type[Limit] = PolicyLimit
        domain = self._domain
        if options or (rules is None and self._service.policy is None):
            name = name or implied_name
            if name is None:
                raise ValueError("this limit needs a name, as in name='login'")
            rules = self._declare(name, "key" if key else "remote_address", options)
            kind = CodeLimit
            domain = domain_of_code(self._service.name)
        elif self._service.policy is None and self._service.sidecar is not None:
            raise ValueError("rules needs a policy: Limiter(name, policy=PATH)")
        else:
            self._routes_ask_policy = True
        question = Question(domain, rules, will_report=True)
        limit = kind(self._caller(), question, key, cost, self._on_denied, self._proxies, methods)
        if isinstance(limit, CodeLimit):
            limit.may_skip = not statuses
        return limit

    def _decorator[F: Callable[..., Any]](
        self,
        wrap: Callable[[Any, Limit], Any],
        rate: str | None,
        **options: Unpack[LimitOptions],
    ) -> Callable[[F], F]:
        # `@limiter.limit` without parentheses would otherwise replace its handler unnoticed.
        rule_options(rate, None, None, None)
        frame = sys._getframe(2)
        place = frame.f_code.co_filename, frame.f_lineno

        def decorate(handler: F) -> F:
            count = getattr(handler, LIMIT_COUNT, 0) + 1
            name = self._implied_name(handler, count, place)
            wrapper: F = wrap(handler, self._limit(rate, implied_name=name, **options))
            setattr(wrapper, LIMIT_COUNT, count)
            if hasattr(handler, "__dict__"):
                handler.__dict__[WRAPPER] = wrapper
            return wrapper

        return decorate

    def _implied_name(self, handler: Any, count: int, place: tuple[str, int]) -> str:
        """Handlers can have equal names, as they do below a decorator without `functools.wraps`."""
        while True:
            name = name_of(handler) + (f"-{count}" if count > 1 else "")
            if self._places.setdefault(name, place) == place:
                return name
            count += 1


def name_of(handler: Any) -> str:
    """Such as `shop.views.login`. A class-based view is named after its class."""
    # Django's `method_decorator` passes a partial function of a bound method.
    instance = getattr(getattr(handler, "func", None), "__self__", None)
    owner = getattr(handler, "view_class", None) or getattr(handler, "cls", None)
    if instance is not None:
        name = f"{type(instance).__module__}.{type(instance).__name__}.{handler.__name__}"
    elif owner is not None:
        name = f"{owner.__module__}.{owner.__name__}"
    elif not handler.__qualname__.endswith(f".{handler.__name__}"):
        # Flask renames the function that it makes of a class.
        name = f"{handler.__module__}.{handler.__name__}"
    else:
        name = f"{handler.__module__}.{handler.__qualname__}".replace("<locals>.", "")
    return re.sub(r"[^A-Za-z0-9_.]", "_", name)[-190:].lstrip(".")
