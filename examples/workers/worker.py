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


def wait_for_turn(tenant: str) -> None:
    """Returns when one call may go. While gabiond is down, none may."""
    entries = [{"key": "api", "value": "vendor"}, {"key": "tenant", "value": tenant}]
    call = json.dumps({"domain": "outbound", "descriptors": [{"entries": entries}]})
    while True:
        try:
            with opener.open(f"{GABIOND}/json", call.encode(), TIMEOUT_S):
                return
        except HTTPError as denial:
            if denial.code != 429:
                raise
            wait_ms = json.load(denial).get("dynamicMetadata", {}).get("retry_after_ms")
            time.sleep(wait_ms / 1000 if wait_ms else RETRY_S)
        except (OSError, HTTPException) as error:
            log.error("gabiond gave no verdict, so the call waits: %s", error)
            time.sleep(RETRY_S)


if __name__ == "__main__":
    tenant = sys.argv[1]
    calls = int(sys.argv[2])
    start = time.monotonic()
    for _ in range(calls):
        wait_for_turn(tenant)
        # Call the other API here.
    print(f"{tenant}: {calls} calls in {time.monotonic() - start:.1f} s")
