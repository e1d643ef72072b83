"""The pytest plugin, with the fixtures `fresh_limits` and `no_limits`."""

from collections.abc import Iterator

import pytest

from . import testing


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("gabion_policy", "The policy of fresh_limits, for clients that have a URL.")


@pytest.fixture
def fresh_limits(request: pytest.FixtureRequest) -> Iterator[None]:
    """Gabion counts this test's requests from zero."""
    policy = request.config.getini("gabion_policy")
    with testing.fresh_limits(request.config.rootpath / policy if policy else None):
        yield


@pytest.fixture
def no_limits() -> Iterator[None]:
    """Gabion admits all of this test's requests."""
    with testing.no_limits():
        yield
