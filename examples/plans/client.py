#!/usr/bin/env python3
"""Asks gabiond whether a customer may make a call: client.py CUSTOMER [-v]."""

import json
import logging
import os
import sys
from dataclasses import dataclass, field
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

GABIOND = os.environ.get("GABIOND_URL", "http://127.0.0.1:8080")
TIMEOUT_S = float(os.environ.get("GABIOND_TIMEOUT_S", "0.5"))
LIMIT_HEADERS = ("retry-after", "ratelimit", "x-ratelimit")

log = logging.getLogger(__name__)
# Ignores $http_proxy, which cannot reach a gabiond on loopback.
opener = build_opener(ProxyHandler({}))


@dataclass
class Decision:
    allowed: bool
    # Seconds until a denied call can pass; 0 if gabiond names no time.
    retry_after_s: float = 0
    # For your own response.
    headers: dict[str, str] = field(default_factory=dict)


def decide(customer: str | int) -> Decision:
    """Only a 429 denies. After any error, it logs the reason and admits."""
    entries = [{"key": "customer", "value": customer}]
    call = json.dumps({"domain": "api", "descriptors": [{"entries": entries}]}, default=str)
    try:
        try:
            response = opener.open(f"{GABIOND}/json", call.encode(), TIMEOUT_S)
        except HTTPError as other_status:
            response = other_status
        with response:
            body = response.read().decode(errors="replace")
        if response.status not in (200, 429) or '"overallCode"' not in body:
            raise HTTPException(f"status {response.status}: {body.strip()}")
        answer = json.loads(body)
    except (OSError, HTTPException, ValueError) as error:
        log.error("gabiond gave no verdict, so the call is admitted: %s", error)
        return Decision(allowed=True)
    headers = {
        name.lower(): value
        for name, value in response.headers.items()
        if name.lower().startswith(LIMIT_HEADERS)
    }
    wait_ms = answer.get("dynamicMetadata", {}).get("retry_after_ms", 0)
    return Decision(response.status == 200, wait_ms / 1000, headers)


if __name__ == "__main__":
    decision = decide(sys.argv[1])
    print("allowed" if decision.allowed else "denied")
    if "-v" in sys.argv[2:]:
        print(f"wait {decision.retry_after_s:.3f} s")
        for name, value in decision.headers.items():
            print(f"{name}: {value}")
