#!/usr/bin/env python3
"""A worker that waits for its turn before each call to another API: worker.py TENANT CALLS."""

import json
import logging
import os
import sys
import time
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

GABIOND = os.environ.get("GABIOND_URL", "http://127.0.0.1:8080")
# Longer than the queue's timeout, so that gabiond ends each wait.
TIMEOUT_S = 35
# The pause when gabiond names no wait.
RETRY_S = 1

log = logging.getLogger(__name__)
# Ignores $http_proxy, which cannot reach a gabiond on loopback.
opener = build_opener(ProxyHandler({}))


def post(path: str, **call: object) -> None:
    """Raises an HTTPError unless gabiond answers 200."""
    opener.open(GABIOND + path, json.dumps(call).encode(), TIMEOUT_S).close()


def check_of(tenant: str) -> dict[str, object]:
    return {"domain": "outbound", "attributes": {"api": "vendor", "tenant": tenant}}


def wait_for_turn(tenant: str) -> None:
    """Returns when one call may go. While gabiond is down, none may."""
    while True:
        try:
            post("/check", **check_of(tenant))
            return
        except HTTPError as denial:
            if denial.code != 429:
                raise
            wait_ms = json.load(denial).get("retry_after_ms")
            time.sleep(wait_ms / 1000 if wait_ms else RETRY_S)
        except (OSError, HTTPException) as error:
            log.error("gabiond gave no verdict, so the call waits: %s", error)
            time.sleep(RETRY_S)


def report(tenant: str, status: int) -> None:
    """Tells gabiond how the other API answered, so that its 429 can pause every worker."""
    try:
        post("/finish", check=check_of(tenant), status=status)
    except (OSError, HTTPException) as error:
        log.error("gabiond did not learn of the status %d: %s", status, error)


if __name__ == "__main__":
    tenant = sys.argv[1]
    calls = int(sys.argv[2])
    start = time.monotonic()
    for _ in range(calls):
        wait_for_turn(tenant)
        # Call the other API here. To pause after a 429, then call report(tenant, status).
    print(f"{tenant}: {calls} calls in {time.monotonic() - start:.1f} s")
