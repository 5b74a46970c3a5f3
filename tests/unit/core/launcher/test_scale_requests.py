"""The socket of a run: requests are answered, invalid ones are not, and after the run there is nobody to answer."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from paceline.core.launcher.scale_requests import NAME, ScaleSocket, ask
from paceline.errors import HostError, UsageError
from paceline.protocol import messages


@contextmanager
def answering(directory: Path) -> Iterator[None]:
    """A run that answers with what it was asked for."""
    control = ScaleSocket(directory)
    over = threading.Event()

    def live() -> None:
        while not over.is_set():
            control.turn(lambda question: messages.Scaled((f"{question.workers} workers",)))

    thread = threading.Thread(target=live)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
        control.close()


def test_every_request_is_answered(tmp_path: Path) -> None:
    with answering(tmp_path):
        for workers in (3, 1):
            assert ask(tmp_path, messages.Scale(workers)) == messages.Scaled((f"{workers} workers",))


def test_the_run_directory_may_have_a_longer_path_than_a_socket_may(tmp_path: Path) -> None:
    deep = tmp_path / ("a" * 100) / ("b" * 100)
    deep.mkdir(parents=True)
    with answering(deep):
        assert ask(deep, messages.Scale(2)) == messages.Scaled(("2 workers",))


def test_an_invalid_request_ends_only_its_own_connection(tmp_path: Path) -> None:
    with answering(tmp_path):
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as stranger:
            stranger.connect(str(tmp_path / NAME))
            stranger.sendall(b"GET / HTTP/1.1")
            assert stranger.recv(100) == b""
        assert ask(tmp_path, messages.Scale(2)) == messages.Scaled(("2 workers",))


@pytest.mark.parametrize("was_there", [True, False])
def test_a_request_to_a_run_that_is_over_is_an_error(was_there: bool, tmp_path: Path) -> None:
    if was_there:
        with answering(tmp_path):
            pass
    with pytest.raises(UsageError, match="is not going on"):
        ask(tmp_path, messages.Scale(2))


def test_a_folder_in_which_no_socket_can_be_made_is_an_error(tmp_path: Path) -> None:
    (tmp_path / NAME).mkdir()
    with pytest.raises(HostError, match="`paceline scale` cannot reach this run"):
        ScaleSocket(tmp_path)


def test_the_socket_of_a_run_that_was_killed_is_replaced(tmp_path: Path) -> None:
    left = socket.socket(socket.AF_UNIX)
    left.bind(str(tmp_path / NAME))
    left.close()
    with pytest.raises(UsageError):
        ask(tmp_path, messages.Scale(2))
    with answering(tmp_path):
        assert ask(tmp_path, messages.Scale(2)) == messages.Scaled(("2 workers",))
