"""What the tests of this folder share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.hosts.namespaces import Host, missing, two_hosts


@pytest.fixture
def hosts() -> Iterator[tuple[Host, Host]]:
    """Two hosts that reach each other."""
    why = missing()
    if why:
        pytest.skip(why)
    with two_hosts() as both:
        yield both
