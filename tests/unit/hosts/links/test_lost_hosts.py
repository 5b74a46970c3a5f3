"""Claims about the links that a worker ends when it is told of another worker's death."""

from __future__ import annotations

from paceline.hosts.links.lost_hosts import abort_disconnected_links, abort_when_host_is_lost
from paceline.network.link import Disconnected
from tests.support.hosts.link_pair import LinkPair


def test_death_ends_only_links_without_connection() -> None:
    with LinkPair() as dead, LinkPair() as alive:
        dead_peer, to_dead = dead.both()
        _, to_alive = alive.both()
        abort_when_host_is_lost(to_dead, "b")
        abort_when_host_is_lost(to_alive, "c")
        dead_peer.abort("the process is killed")
        dead.server.event(Disconnected)
        abort_disconnected_links()
        assert dead.server.wait_for_close() == "a worker has died"
        assert to_alive.end_reason is None
