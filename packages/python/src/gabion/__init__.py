"""Clients for gabiond's JSON endpoint. The middleware is in `asgi`, `wsgi` and `fastapi`."""

from ._async_client import AsyncClient
from ._client import Client
from ._protocol import MISSING, Decision, Descriptor, Descriptors
from ._request import Request, by_address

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
