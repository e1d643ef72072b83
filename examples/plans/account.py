#!/usr/bin/env python3
"""Prints a customer's account page: account.py CUSTOMER TOKEN_FILE.

GABION_MEMBER is the address of a member's admin API.
"""

import json
import os
import sys
from html import escape
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import ProxyHandler, Request, build_opener

MEMBER = os.environ.get("GABION_MEMBER", "127.0.0.1:9090")


def page(customer: str, token: str) -> str:
    # With `literal`, no name that a customer has chosen can select another customer.
    query = urlencode({"rule": "calls", "entry": f"customer={customer}", "literal": "true"})
    request = Request(f"http://{MEMBER}/usage?{query}", None, {"Authorization": f"Bearer {token}"})
    with build_opener(ProxyHandler({})).open(request, timeout=60) as response:
        usage = json.load(response)["usage"][0]
    lines = [
        f"<h1>{escape(customer)}</h1>",
        f"<p>You have used {usage['used']} of {usage['limit']} calls. "
        f"Your quota renews at {usage['period_end']}.</p>",
    ]
    for change in usage.get("adjustments", []):
        reason = escape(change["reason"])
        lines.append(f"<p>{change['kind']} of {change['hits']} calls: {reason}</p>")
    return "\n".join(lines)


if __name__ == "__main__":
    print(page(sys.argv[1], Path(sys.argv[2]).read_text().split()[0]))
