"""What limits need to know about a request, which each integration reads only on demand."""

from collections.abc import Awaitable, Mapping
from typing import Any, ClassVar, overload
lazy import asyncio

from . import _addresses
from ._lines import UPGRADE_NAME, UPGRADE_PATH
from ._values import Descriptor

OWN_CALL_STATUS = 421
OWN_CALL_BODY = b"This is an application that gabiond limits, and not gabiond.\n"


class LazyHeaders(Mapping[str, str]):
    """Looks a name up in the server's own structure, and raises no exception to find it absent."""

    __slots__ = ()

    def _find(self, name: str) -> str | None:
        raise NotImplementedError

    @overload
    def get(self, name: str, /) -> str | None: ...
    @overload
    def get[T](self, name: str, /, default: T) -> str | T: ...
    def get(self, name: str, /, default: object = None) -> object:
        value = self._find(name)
        return default if value is None else value

    def __contains__(self, name: object) -> bool:
        return self._find(str(name)) is not None

    def __getitem__(self, name: str) -> str:
        value = self._find(name)
        if value is None:
            raise KeyError(name)
        return value

    def __len__(self) -> int:
        return len(list(iter(self)))


class Request:
    """The parts of an HTTP request from which a `key` function makes descriptors."""

    __slots__ = ("headers", "method", "raw")

    method: str
    headers: Mapping[str, str]
    """A name can be looked up in any case."""
    raw: Any
    """The ASGI scope or the WSGI environ."""

    _proxy_setting: ClassVar[str]
    """What tells the server which proxies to trust."""

    @property
    def path(self) -> str:
        raise NotImplementedError

    @property
    def address(self) -> str | None:
        """The client's address as the server reports it."""
        return self._counted_address(0)

    def _peer(self) -> str | None:
        raise NotImplementedError

    def _native(self) -> Any:
        """What `key`, `cost` and `on_denied` get."""
        return self

    def _route(self) -> str | None:
        return None

    def _user(self) -> object:
        """The id of the user who has signed in."""
        return None

    async def _resolve(self, result: Awaitable[Any]) -> Any:
        """Waits for the result of an asynchronous `key`, `cost` or `on_denied`."""
        return asyncio.run(awaited(result))

    def _is_preflight(self) -> bool:
        return self.method == "OPTIONS" and "access-control-request-method" in self.headers

    def _reaches_handler(self) -> bool:
        """False for a preflight that the framework answers after the limits."""
        return True

    def _is_own_call(self) -> bool:
        """Whether this package has taken the application for gabiond."""
        is_upgrade = self.headers.get("upgrade") == UPGRADE_NAME
        return is_upgrade and self.path.endswith(UPGRADE_PATH)

    def _address(self, proxies: int) -> str | None:
        """`proxies` is the number of proxies that append to X-Forwarded-For."""
        if proxies and (forwarded_for := self._forwarded_for()):
            return _addresses.hops_of(forwarded_for)[-proxies:][0]
        return _addresses.plain(self._peer())

    def _forwarded_for(self) -> str | None:
        return self.headers.get("x-forwarded-for")

    def _trusts_everyone(self) -> bool:
        return False

    def _counted_address(self, proxies: int) -> str | None:
        """As `_address`, with a warning if that is not the client's own."""
        address = self._address(proxies)
        forwarded_for = self._forwarded_for()
        if forwarded_for is None:
            is_forwarded = any(name in self.headers for name in _addresses.OTHER_FORWARDING_HEADERS)
            if address is None or (is_forwarded and self._is_ignored(address)):
                _addresses.report_proxy(self._proxy_setting)
        elif address not in _addresses.hops_of(forwarded_for):
            if not _addresses.is_public(address):
                _addresses.report_proxy(self._proxy_setting)
        elif not proxies and (
            self._trusts_everyone() or _addresses.is_forgeable(address, forwarded_for)
        ):
            _addresses.report_forgeable(self._proxy_setting)
        return address

    def _is_ignored(self, address: str) -> bool:
        """Whether a private address is not the one that the other forwarding headers name."""
        headers = (self.headers.get(name, "") for name in _addresses.OTHER_FORWARDING_HEADERS)
        return not _addresses.is_public(address) and address not in " ".join(headers)


async def awaited[T](result: Awaitable[T]) -> T:
    return await result


def by_address(request: Request) -> Descriptor:
    """The default `key`."""
    return {"address": request.address}
