"""Closes a worker's links to other hosts as soon as it is told that a host is lost, or that a worker has died.

By itself, a link takes 35 s to notice a lost host, since it cannot tell one from a worker that holds the GIL. It also
waits 5 s for a dead worker to reconnect.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

from paceline.network.link import Link

_host_id_by_link = WeakKeyDictionary[Link, str]()


def abort_when_host_is_lost(link: Link, host_id: str) -> None:
    _host_id_by_link[link] = host_id


def report_lost_host(host_id: str) -> None:
    """Ends all links to the host ``host_id``. Any thread may call this."""
    for reference in _host_id_by_link.keyrefs():
        if (link := reference()) is not None and _host_id_by_link[link] == host_id:
            link.abort("its machine is lost")


def abort_disconnected_links() -> None:
    """Closes the all-reduce links that are waiting to reconnect, such as those to a dead worker. Thread-safe."""
    for reference in _host_id_by_link.keyrefs():
        if (link := reference()) is not None and link.send_socket is None:
            link.abort("a worker has died")
