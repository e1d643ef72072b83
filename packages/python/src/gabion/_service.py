"""Gets a call answered by one of a client's gabiond, through restarts and failures."""

import json
import os
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from ._decision import Json
from ._endpoint import Endpoint
from ._lines import CallFailed, Link, Refused, Reply, Silent
from ._sidecar import Sidecar

RETRY_PAUSE_S = 0.02
# A gabiond that is ready can still be stopped before the call reaches it.
JOINS_MAX = 3
# gabiond lets a renewal replace another release's limit once that has not been renewed for 30 s.
RENEWAL_INTERVAL_S = 10
COUNTING_PATHS = ("/check", "/finish")

Urls = str | Sequence[str] | None


def urls_of(url: Urls) -> list[str]:
    """The stated URLs, or else those of $GABIOND_URL."""
    given = url or os.environ.get("GABIOND_URL", "")
    listed = given.split(",") if isinstance(given, str) else given
    return [one.strip() for one in listed if one.strip()]


def token_of(token: str | None) -> str | None:
    path = os.environ.get("GABION_TOKEN_FILE")
    if token is None and path:
        token = Path(path).read_text(encoding="utf-8-sig").strip().partition("\n")[0]
    return token.strip() if token else None


class Service:
    """The gabiond at some URLs, or else the package's own for the application `name`."""

    def __init__(
        self,
        urls: Sequence[str],
        token: str | None = None,
        name: str = "",
        policy: Path | None = None,
    ) -> None:
        self.name = name
        self.policy = policy
        self.is_enabled = True
        self.label = ", ".join(urls) or f"the gabiond of {name}"
        self.sidecar = None if urls else Sidecar(name, policy)
        self.limits: dict[str, Json] = {}
        """The limits from the application's code, by name. None is ever removed."""
        self._endpoints = [Endpoint(url, token) for url in urls]

    def endpoints(self) -> list[Endpoint]:
        """In order of preference."""
        if self.sidecar is None:
            return self._endpoints
        return [self.sidecar.endpoint] if self.sidecar.endpoint else []

    async def call(
        self, link: Link, path: str, body: str, timeout_s: float, needs_limits: bool
    ) -> Reply:
        """Raises `CallFailed`. A call that may have counted is not sent again."""
        failure: CallFailed | None = None
        give_up_at_s = None
        joins = 0
        while True:
            endpoints = self.endpoints()
            is_restarting = not endpoints
            for endpoint in endpoints:
                if endpoint.is_silent:
                    failure = Silent(timeout_s, was_sent=False)
                    continue
                try:
                    if needs_limits and endpoint.declared_limits != len(self.limits):
                        await self._declare(link, endpoint, timeout_s)
                    elif needs_limits and time.monotonic() > endpoint.renew_at_s:
                        await self._declare(link, endpoint, timeout_s, renews=True)
                    reply = await link.call(endpoint, path, body, timeout_s)
                    if reply[0] == 404 and needs_limits:
                        # It has restarted, and so has lost the limits.
                        await self._declare(link, endpoint, timeout_s)
                        reply = await link.call(endpoint, path, body, timeout_s)
                except CallFailed as error:
                    failure = error
                    if error.is_silence:
                        endpoint.mark_silent()
                    if error.may_have_counted and path in COUNTING_PATHS:
                        raise
                    may_return = error.may_pass and not error.is_silence
                    is_restarting |= may_return and not endpoint.is_down
                    continue
                endpoint.is_down = False
                if failure is not None and self.sidecar is None:
                    self._endpoints = sorted(endpoints, key=lambda other: other is not endpoint)
                return reply
            if failure is not None and not is_restarting:
                raise failure
            has_waited = give_up_at_s is not None and time.monotonic() > give_up_at_s
            if joins >= JOINS_MAX if self.sidecar else has_waited:
                for endpoint in self._endpoints:
                    endpoint.is_down = True
                raise failure or CallFailed("gabiond has stopped")
            if give_up_at_s is None and endpoints:
                # gabiond may only have closed an idle connection. A failed transport needs a turn.
                await link.sleep(0)
            elif self.sidecar is not None:
                await link.run_blocking(partial(self.sidecar.join, next(iter(endpoints), None)))
                joins += 1
            else:
                await link.sleep(RETRY_PAUSE_S)
            if give_up_at_s is None:
                give_up_at_s = time.monotonic() + timeout_s

    async def _declare(
        self, link: Link, endpoint: Endpoint, timeout_s: float, *, renews: bool = False
    ) -> None:
        limits = list(self.limits.values())
        renewal = {"renews": True} if renews else {}
        body = json.dumps({"application": self.name, "limits": limits} | renewal)
        endpoint.renew_at_s = time.monotonic() + RENEWAL_INTERVAL_S
        try:
            status, answer = await link.call(endpoint, "/limits", body, timeout_s)
        except CallFailed as error:
            # Other calls of the connection share this error, and they may have counted.
            if error.is_silence:
                raise Silent(timeout_s, was_sent=False) from None
            raise (CallFailed(str(error)) if error.may_have_counted else error) from None
        if status != 200 and not renews:
            raise Refused(f"the limits were refused: {answer.get('error')}")
        endpoint.declared_limits = len(limits)
