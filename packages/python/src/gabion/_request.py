"""What the ASGI and WSGI middleware share: the request that `key` reads, and the denial."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ._protocol import Decision, Descriptor

DENIAL_BODY = b"Too Many Requests\n"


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
    """A server that listens on IPv6 reports the IPv4 client 10.0.0.1 as ::ffff:10.0.0.1."""
    return address.removeprefix("::ffff:") if address and "." in address else address


def denial_headers(decision: Decision) -> dict[str, str]:
    length = str(len(DENIAL_BODY))
    return {**decision.headers, "content-type": "text/plain", "content-length": length}
