#!/usr/bin/env python3
"""Asks gabiond whether a customer may make a call: client.py CUSTOMER."""

import json
import os
import sys
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.request import urlopen

GABIOND = os.environ.get("GABIOND_URL", "http://127.0.0.1:8080")
TIMEOUT_S = float(os.environ.get("GABIOND_TIMEOUT_S", "0.5"))


def is_allowed(customer: str) -> bool:
    """Fails open: only a 429 denies."""
    entries = [{"key": "customer", "value": customer}]
    call = json.dumps({"domain": "api", "descriptors": [{"entries": entries}]})
    try:
        urlopen(f"{GABIOND}/json", call.encode(), TIMEOUT_S).close()
    except (OSError, HTTPException) as error:
        return not (isinstance(error, HTTPError) and error.code == 429)
    return True


if __name__ == "__main__":
    print("allowed" if is_allowed(sys.argv[1]) else "denied")
