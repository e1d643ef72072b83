"""Finds a client's address, and reports an address that is not the client's own."""

import os
import re
import sys
from functools import cache, lru_cache
lazy import ipaddress

from ._log import log

DECORATED = re.compile(r"(?:::ffff:)?(\d+\.[\d.]+)(?::\d+)?|\[(.+)\](?::\d+)?")
OTHER_FORWARDING_HEADERS = ("x-real-ip", "forwarded")

_reported: set[str] = set()


def plain(address: str | None) -> str | None:
    """Gives a client one key, however the server or the proxy writes its address.

    A server that listens on IPv6 reports the IPv4 client 10.0.0.1 as ::ffff:10.0.0.1.
    Some proxies add the client's port, which changes with each connection.
    """
    if not address or ":" not in address:
        return address or None
    match = DECORATED.fullmatch(address)
    return (match[1] or match[2]) if match else address


def hops_of(forwarded_for: str) -> list[str | None]:
    return [plain(hop.strip()) for hop in forwarded_for.split(",")]


@lru_cache(maxsize=256)
def is_public(address: str | None) -> bool:
    try:
        return ipaddress.ip_address(address or "").is_global
    except ValueError:
        return False


@cache
def uvicorn_trusts_everyone() -> bool:
    flag = "--forwarded-allow-ips"
    line = " ".join(sys.argv).replace("=", " ")
    return f"{flag} *" in line if flag in line else os.environ.get("FORWARDED_ALLOW_IPS") == "*"


def is_forgeable(address: str | None, forwarded_for: str) -> bool:
    """Whether the server has believed what a public address says about an earlier hop."""
    first, *later = hops_of(forwarded_for)
    return address == first and any(hop != address and is_public(hop) for hop in later)


def report_proxy(setting: str) -> None:
    report(
        "a limit counts the address of a proxy, or requests without an address, so all their"
        f" clients share it. To count each client, {setting}"
    )


def report_forgeable(setting: str) -> None:
    report(
        "the server takes the client's address from X-Forwarded-For of senders that may not be"
        f" your proxies, so a client could choose its own. To trust only your proxy, {setting}"
    )


def report(message: str) -> None:
    if message not in _reported:
        _reported.add(message)
        log.warning("gabion: %s", message)
