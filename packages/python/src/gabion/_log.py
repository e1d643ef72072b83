"""The package's warnings, which are throttled so that a flood of requests causes few lines."""

import logging
import time

FAILURE_INTERVAL_S = 10
MISTAKE_INTERVAL_S = 600

log = logging.getLogger("gabion")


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
