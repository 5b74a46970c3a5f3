"""Claims about signals for which a script has a handler."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from paceline.core.data.loader_iterator import length_or_none
from paceline.core.process.script_signals import call_deferred_handlers, patch_signal_to_defer_handlers
from paceline.system.process_stats import has_signal_handler


@pytest.fixture(autouse=True)
def patch_signals() -> Iterator[None]:
    functions, before = (signal.signal, signal.getsignal), signal.getsignal(signal.SIGUSR1)
    patch_signal_to_defer_handlers()
    yield
    signal.signal(signal.SIGUSR1, before)
    signal.signal, signal.getsignal = functions


class SignallingLoader:
    """Gets a signal while paceline asks for its length."""

    def __len__(self) -> int:
        signal.raise_signal(signal.SIGUSR1)
        return 3


def test_signal_handler_is_deferred_only_inside_paceline_calls() -> None:
    got: list[int] = []
    signal.signal(signal.SIGUSR1, lambda number, _: got.append(number))
    signal.raise_signal(signal.SIGUSR1)
    assert got == [signal.SIGUSR1]
    assert length_or_none(SignallingLoader()) == 3
    assert got == [signal.SIGUSR1]
    call_deferred_handlers()
    assert got == [signal.SIGUSR1] * 2


def test_getsignal_returns_script_handlers() -> None:
    def handler(*_: object) -> None: ...

    before = signal.signal(signal.SIGUSR1, handler)
    assert has_signal_handler(os.getpid(), signal.SIGUSR1)
    assert signal.getsignal(signal.SIGUSR1) is handler
    assert signal.signal(signal.SIGUSR1, signal.SIG_DFL) is handler
    assert signal.getsignal(signal.SIGUSR1) is before is signal.SIG_DFL
    assert not has_signal_handler(os.getpid(), signal.SIGUSR1)
