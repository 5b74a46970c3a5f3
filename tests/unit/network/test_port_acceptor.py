"""Claims about listeners that share one port of their machine."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from paceline.errors import HostError
from paceline.network import shared_port
from paceline.network.connect import connect
from paceline.network.listener import MAX_HALF_OPEN
from paceline.network.port_acceptor import PortAcceptor, serve_shared_port
from paceline.network.shared_port import SharedPort, accept_connection, open_connection, use_shared_port
from tests.support.hosts.link_pair import WAIT_S, LinkPair, LinkSide, Push, send_all

HOST = "127.0.0.1"


def unused_port() -> SharedPort:
    with socket.create_server((HOST, 0)) as sock:
        return SharedPort(HOST, sock.getsockname()[1], os.urandom(8).hex())


@pytest.fixture
def shared() -> Iterator[SharedPort]:
    shared = unused_port()
    with serve_shared_port(HOST, shared.port, shared.run_id):
        yield shared


@pytest.mark.parametrize("secure", [True, False])
def test_links_reach_their_own_listeners_through_one_port(shared: SharedPort, secure: bool) -> None:
    with LinkPair(secure=secure) as first, LinkPair(secure=secure) as second:
        for number, pair in enumerate((first, second)):
            near, far = pair.both()
            pushes = [Push(number, 300_000), Push(number + 10)]
            send_all(near, pushes).join()
            send_all(far, pushes).join()
            assert pair.server.take(2) == pair.client.take(2) == pushes


def test_listener_gets_client_socket_which_outlives_acceptor() -> None:
    shared = unused_port()
    listening, number = shared.listen()
    with serve_shared_port(HOST, shared.port, shared.run_id):
        client = open_connection((HOST, number), WAIT_S)
    with listening, client, accept_connection(listening) as server:
        assert (server.getsockname(), server.getpeername()) == ((HOST, shared.port), client.getsockname())
        assert (os.get_blocking(server.fileno()), server.get_inheritable()) == (True, False)
        client.sendall(b"x")
        assert server.recv(9) == b"x"


def test_inherited_listener_gets_client_socket(shared: SharedPort) -> None:
    listening, number = shared.listen()
    with (
        shared_port.open_inherited_listener(listening.detach()) as inherited,
        open_connection((HOST, number), WAIT_S) as client,
        accept_connection(inherited) as server,
    ):
        assert server.getpeername() == client.getsockname()


def test_acceptor_does_not_forward_to_tcp_ports(shared: SharedPort) -> None:
    with socket.create_server((HOST, 0)) as other, pytest.raises(ConnectionRefusedError, match="does not listen"):
        open_connection(other.getsockname(), WAIT_S)


def test_acceptor_refuses_other_run(shared: SharedPort) -> None:
    listening, number = SharedPort(HOST, shared.port, "other").listen()
    with listening, use_shared_port(HOST, shared.port, "other"), pytest.raises(OSError, match="another run has this"):
        open_connection((HOST, number), WAIT_S)


def test_request_may_arrive_in_pieces_and_later_bytes_reach_listener(shared: SharedPort) -> None:
    listening, number = shared.listen()
    request = shared_port.REQUEST.pack(shared_port.MAGIC, shared.run_id.encode(), number)
    with listening, socket.create_connection((HOST, shared.port), WAIT_S) as client:
        client.sendall(request[:7])
        with pytest.raises(ConnectionRefusedError):  # when this returns, the acceptor has read the first piece
            open_connection((HOST, 1), WAIT_S)
        client.sendall(request[7:] + b"early")
        assert client.recv(1) == shared_port.ACCEPTED
        with accept_connection(listening) as server:
            assert server.recv(9) == b"early"


def test_acceptor_closes_connection_of_other_protocol(shared: SharedPort) -> None:
    with socket.create_connection((HOST, shared.port), WAIT_S) as client:
        client.sendall(b"GET / HTTP/1.1\r\n".ljust(shared_port.REQUEST.size))
        assert client.recv(1) == b""


def test_silent_connections_are_limited_and_lock_out_no_peer(shared: SharedPort) -> None:
    with ExitStack() as opened, LinkPair() as pair:
        silent = [
            opened.enter_context(socket.create_connection((HOST, shared.port), WAIT_S))
            for _ in range(2 * MAX_HALF_OPEN)
        ]
        pair.join()
        for sock in silent[:MAX_HALF_OPEN]:
            sock.setblocking(False)
            assert sock.recv(1) == b""


def test_second_acceptor_of_run_replaces_first_at_same_address() -> None:
    shared = unused_port()
    first = PortAcceptor(shared)
    with serve_shared_port(HOST, shared.port, shared.run_id), LinkPair() as pair:
        first.close()
        pair.join()


def test_port_of_other_run_is_in_use(shared: SharedPort) -> None:
    with pytest.raises(HostError, match=f"port {shared.port} is in use"):
        PortAcceptor(SharedPort(HOST, shared.port, "other"))


def test_two_runs_have_same_listener_number_behind_different_ports() -> None:
    with ExitStack() as opened:
        runs = [(run, opened.enter_context(run.listen(7)[0])) for run in (unused_port(), unused_port())]
        for run, listening in runs:
            opened.enter_context(closing(PortAcceptor(run)))
            with use_shared_port(HOST, run.port, run.run_id), open_connection((HOST, 7), WAIT_S):
                assert opened.enter_context(accept_connection(listening)).getsockname()[1] == run.port
    assert shared_port.current_shared_port() is None


def test_connect_error_names_shared_port_and_doctor(shared: SharedPort) -> None:
    with pytest.raises(HostError, match=f"cannot connect to {HOST}:{shared.port}") as raised:
        connect(LinkSide(1).end, (HOST, 70_000), 0.1)
    assert f"paceline doctor --hosts HOSTS --port {shared.port}" in raised.value.fix
