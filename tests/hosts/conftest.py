"""What the tests of this folder share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.hosts.namespaces import Host, two_hosts, unavailable_reason


@pytest.fixture
def hosts() -> Iterator[tuple[Host, Host]]:
    """Two hosts that reach each other."""
    why = unavailable_reason()
    if why:
        pytest.skip(why)
    with two_hosts() as both:
        yield both
