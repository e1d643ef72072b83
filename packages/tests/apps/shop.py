"""What the shop_* applications share. Each has the same routes, in its own framework."""

import os
import time
from pathlib import Path

ORIGIN = "https://shop.example"
# A busy machine must not make a test fail open.
OPTIONS = {
    "timeout": 120,
    "policy": Path(__file__).with_name("shop_policy.yaml"),
    "key": lambda request: attributes(request.headers.get("x-customer")),
}
NAME = os.environ.get("SHOP_NAME", "shop")


def attributes(customer):
    return {"customer": customer} if customer else {}


def by_header(request):
    return request.headers.get("x-key")


async def by_header_later(request):
    return by_header(request)


def login_status(limiter, request):
    if request.headers.get("x-password") != "right":
        return 401
    if request.headers.get("x-reset"):
        limiter.client.reset("login", by_header(request))
    return 200


def work(gate):
    """Says that the handler has begun, and returns once the test has opened the gate."""
    if gate:
        Path(f"{gate}.begun").touch()
        while not Path(gate).exists():
            time.sleep(0.01)
