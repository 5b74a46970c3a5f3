"""Claims about signals for which a script has a handler."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from paceline.core.data.loader_iterator import length_of
from paceline.core.process.script_signals import call_late_handlers, keep_handlers
from paceline.system.process_stats import handles


@pytest.fixture(autouse=True)
def as_in_a_worker() -> Iterator[None]:
    functions, before = (signal.signal, signal.getsignal), signal.getsignal(signal.SIGUSR1)
    keep_handlers()
    yield
    signal.signal(signal.SIGUSR1, before)
    signal.signal, signal.getsignal = functions


class Signals:
    """Gets a signal while paceline asks for its length."""

    def __len__(self) -> int:
        signal.raise_signal(signal.SIGUSR1)
        return 3


def test_a_handler_is_called_at_once_in_the_script_and_later_within_a_call_of_paceline() -> None:
    got: list[int] = []
    signal.signal(signal.SIGUSR1, lambda number, _: got.append(number))
    signal.raise_signal(signal.SIGUSR1)
    assert got == [signal.SIGUSR1]
    assert length_of(Signals()) == 3
    assert got == [signal.SIGUSR1]
    call_late_handlers()
    assert got == [signal.SIGUSR1] * 2


def test_the_script_sees_the_handlers_that_it_has_set() -> None:
    def handler(*_: object) -> None: ...

    before = signal.signal(signal.SIGUSR1, handler)
    assert handles(os.getpid(), signal.SIGUSR1)
    assert signal.getsignal(signal.SIGUSR1) is handler
    assert signal.signal(signal.SIGUSR1, signal.SIG_DFL) is handler
    assert signal.getsignal(signal.SIGUSR1) is before is signal.SIG_DFL
    assert not handles(os.getpid(), signal.SIGUSR1)
