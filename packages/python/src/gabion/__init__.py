"""Rate limits that all processes of a service share.

The frameworks' own `Limiter` classes are in `fastapi`, `flask` and `django`, middleware for any
application is in `asgi` and `wsgi`, and `testing` gives each test fresh counts.
"""

from ._client import AsyncClient, Client
from ._decision import Decision, GabionError, Usage
from ._limiter import Limiter
from ._request import Request, by_address
from ._values import MISSING, Descriptor, Descriptors

__all__ = [
    "MISSING",
    "AsyncClient",
    "Client",
    "Decision",
    "Descriptor",
    "Descriptors",
    "GabionError",
    "Limiter",
    "Request",
    "Usage",
    "by_address",
]
