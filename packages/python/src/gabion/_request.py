"""What the ASGI and WSGI middleware share: the request that `key` reads, and the denial."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ._protocol import Decision, Descriptor

DENIAL_BODY = b"Too Many Requests\n"
DECORATED_ADDRESS = re.compile(r"(?:::ffff:)?(\d+\.[\d.]+)(?::\d+)?|\[(.+)\](?::\d+)?")


@dataclass
class Request:
    """The parts of an HTTP request from which a `key` function makes descriptors."""

    method: str
    path: str
    address: str | None
    """The client's address as the server reports it. Forwarding headers are not read."""
    headers: Mapping[str, str]
    """A name can be looked up in any case."""
    raw: Mapping[str, Any]
    """The ASGI scope or the WSGI environ."""


def by_address(request: Request) -> Descriptor:
    """The default `key`."""
    return {"address": request.address}


def plain_address(address: str | None) -> str | None:
    """Gives a client one key, however the server or the proxy writes its address.

    A server that listens on IPv6 reports the IPv4 client 10.0.0.1 as ::ffff:10.0.0.1.
    Some proxies add the client's port, which changes with each connection.
    """
    match = DECORATED_ADDRESS.fullmatch(address or "")
    return (match[1] or match[2]) if match else address


def denial_headers(decision: Decision) -> dict[str, str]:
    length = str(len(DENIAL_BODY))
    return {**decision.headers, "content-type": "text/plain", "content-length": length}
