"""The protocol of a connection to gabiond, which is upgraded to carry numbered lines of JSON."""

import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Protocol, Self
from urllib.parse import urlsplit
lazy import ssl

from ._decision import Json

if TYPE_CHECKING:
    from ._endpoint import Endpoint

UPGRADE_PATH = "/gabion-calls"
UPGRADE_NAME = "gabion"
PING = b"\n"
BYE = "bye"
HEAD_BYTES_MAX = 65_536

Reply = tuple[int, Json]

_decode = json.JSONDecoder().raw_decode


class CallFailed(Exception):
    """A call has no answer."""

    may_have_counted = False
    is_silence = False
    may_pass = True
    """Whether another attempt at the same URL can succeed."""


class Lost(CallFailed):
    """The connection broke after the call was sent."""

    may_have_counted = True


class Silent(CallFailed):
    is_silence = True

    def __init__(self, timeout_s: float, *, was_sent: bool) -> None:
        super().__init__(f"timed out after {timeout_s} s")
        self.may_have_counted = was_sent


class Refused(CallFailed):
    """The server or the call is wrong."""

    may_pass = False


class Link(Protocol):
    """How calls wait. The blocking link never suspends, so the same coroutines serve both."""

    def call(self, endpoint: Endpoint, path: str, body: str, timeout_s: float) -> Awaitable[Reply]:
        """Raises `CallFailed`."""

    def sleep(self, seconds: float) -> Awaitable[None]: ...

    def run_blocking(self, work: Callable[[], None]) -> Awaitable[None]: ...


@dataclass(frozen=True)
class Address:
    """A parsed URL."""

    socket_path: str | None
    host: str = "localhost"
    port: int = 0
    is_tls: bool = False
    prefix: str = ""

    @classmethod
    def parse(cls, url: str) -> Self:
        if url.startswith("unix:"):
            return cls(url.removeprefix("unix:"))
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(f"gabiond's URL must be http://HOST:PORT or unix:PATH: {url!r}")
        is_tls = parts.scheme == "https"
        port = parts.port or (443 if is_tls else 80)
        return cls(None, parts.hostname, port, is_tls, parts.path.rstrip("/"))

    def handshake(self, token: str | None) -> bytes:
        host = f"[{self.host}]" if ":" in self.host else self.host
        lines = [
            f"GET {self.prefix}{UPGRADE_PATH} HTTP/1.1",
            f"host: {host}:{self.port}" if self.port else f"host: {host}",
            "connection: upgrade",
            f"upgrade: {UPGRADE_NAME}",
        ]
        if token:
            lines.append(f"authorization: Bearer {token}")
        return "\r\n".join([*lines, "", ""]).encode()


@cache
def tls_context() -> ssl.SSLContext:
    return ssl.create_default_context()


def after_handshake(received: bytes) -> bytes | None:
    """What follows the answer to the handshake; `None` while that answer is incomplete."""
    head, end, rest = received.partition(b"\r\n\r\n")
    if not end and len(head) < HEAD_BYTES_MAX:
        return None
    if not head.startswith(b"HTTP/1.1 101"):
        status = head[9:12].decode(errors="replace")
        raise Refused(
            f"status {status}; check the URL. gabiond must be as new as this package, and a proxy"
            " in between must pass upgrades or TCP"
        )
    return rest


def parse_answer(line: str) -> tuple[int, Reply]:
    """Splits `7 200 {...}` into the call's number and its reply."""
    end = line.index(" ")
    return int(line[:end]), (int(line[end + 1 : end + 4]), _decode(line, end + 5)[0])
