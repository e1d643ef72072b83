"""What the two clients share: their settings, failing open, and the throttled log."""

import json
import logging
import os
import time
from urllib.parse import urlsplit

from ._protocol import Decision, Json, Reply, answer_of, decision_of, object_keys, unmatched_keys

FAILURE_LOG_INTERVAL_S = 10
MISTAKE_LOG_INTERVAL_S = 600

log = logging.getLogger("gabion")


def checked_timeout(timeout: float) -> float:
    if not isinstance(timeout, int | float) or not 0 < timeout < float("inf"):
        raise ValueError(f"a timeout must be a number of seconds above 0, not {timeout!r}")
    return timeout


class ThrottledLog:
    """Logs at most one warning in each interval, and counts the others."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._next_s = float("-inf")
        self._suppressed = 0

    def warn(self, message: str) -> None:
        now_s = time.monotonic()
        if now_s < self._next_s:
            self._suppressed += 1
            return
        self._next_s = now_s + self._interval_s
        more = f" ({self._suppressed} more since the last warning)" if self._suppressed else ""
        self._suppressed = 0
        log.warning("gabion: %s%s", message, more)


class BaseClient:
    def __init__(self, url: str | None = None, *, domain: str = "api", timeout: float = 1) -> None:
        """`url` is gabiond's `json_bind`, as `http://HOST:PORT` or `unix:PATH`.

        It defaults to $GABIOND_URL, and then to the address that `gabiond init` writes.
        After `timeout` seconds without a verdict, a request is allowed.
        """
        self.url = url or os.environ.get("GABIOND_URL") or "http://127.0.0.1:8080"
        self.domain = domain
        self.timeout = checked_timeout(timeout)
        self._socket_path = self.url[5:] if self.url.startswith("unix:") else None
        base = "http://localhost" if self._socket_path else self.url
        self._endpoint = urlsplit(base.rstrip("/") + "/json")
        if self._endpoint.scheme not in ("http", "https") or not self._endpoint.hostname:
            raise ValueError(f"gabiond's URL must be http://HOST:PORT or unix:PATH: {self.url!r}")
        self._failures = ThrottledLog(FAILURE_LOG_INTERVAL_S)
        self._unmatched = ThrottledLog(MISTAKE_LOG_INTERVAL_S)
        self._objects = ThrottledLog(MISTAKE_LOG_INTERVAL_S)

    def _checked(self, timeout: float | None) -> float:
        return self.timeout if timeout is None else checked_timeout(timeout)

    def _body(self, call: list[Json]) -> bytes:
        return json.dumps({"domain": self.domain, "descriptors": call}).encode()

    def _decide(self, reply: Reply, call: list[Json]) -> Decision:
        answer = answer_of(reply)
        keys = unmatched_keys(answer, call)
        if keys is not None:
            self._unmatched.warn(
                f"no rule of the domain {self.domain!r} applied to the keys {keys}; if that is a"
                " mistake, gabiond's log names the nearest rule"
            )
        # This is not an error, because a request's JSON body can supply such a value.
        if keys := object_keys(call):
            self._objects.warn(
                f"the keys {keys} have objects as values, and all objects share one limit;"
                " pass an id instead"
            )
        return decision_of(reply, answer, call)

    def _fail_open(self, error: Exception) -> Decision:
        reason = f"{type(error).__name__}: {error}"
        self._failures.warn(f"no verdict from {self.url}, so requests are admitted: {reason}")
        return Decision(allowed=True, error=reason)

    def _log_unfinished(self, error: Exception) -> None:
        reason = f"{type(error).__name__}: {error}"
        self._failures.warn(f"{self.url} did not confirm the end of a request: {reason}")
