"""Clients for gabiond's JSON endpoint. The middleware is in `asgi`, `wsgi` and `fastapi`."""

from ._client import Client
from ._protocol import MISSING, Decision, Descriptor, Descriptors
from ._request import Request, by_address

# A process that uses only the blocking client is spared the time and memory to load aiohttp.
lazy from ._async_client import AsyncClient

__all__ = [
    "MISSING",
    "AsyncClient",
    "Client",
    "Decision",
    "Descriptor",
    "Descriptors",
    "Request",
    "by_address",
]
