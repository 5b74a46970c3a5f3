"""Claims about signals for which a script has a handler. Each has a process of its own, whose signals it changes."""

from __future__ import annotations

from tests.support.processes.runner import Runner

WORKER = """
import faulthandler, signal

from paceline.core.data.loader_iterator import length_or_none
from paceline.core.memory.run_state import RunState
from paceline.core.process.worker_signals import call_deferred_handlers, set_up_local_worker
from paceline.system import segment

run_state = RunState(segment.attach(RunState.create(1, 0)))
set_up_local_worker(run_state, 0)
"""


def assert_holds_in_worker(runner: Runner, claims: str) -> None:
    ended = runner.python(str(runner.write("worker.py", WORKER + claims)))
    assert ended.code == 0, ended.err


def test_signal_handler_is_deferred_only_inside_paceline_calls(runner: Runner) -> None:
    claims = """
class SignallingLoader:
    def __len__(self):
        signal.raise_signal(signal.SIGUSR1)
        return 3

got = []
signal.signal(signal.SIGUSR1, lambda number, _: got.append(number))
signal.raise_signal(signal.SIGUSR1)
assert got == [signal.SIGUSR1]
assert length_or_none(SignallingLoader()) == 3
assert got == [signal.SIGUSR1]
call_deferred_handlers()
assert got == [signal.SIGUSR1] * 2
"""
    assert_holds_in_worker(runner, claims)


def test_script_and_launcher_see_script_handlers(runner: Runner) -> None:
    claims = """
before = signal.signal(signal.SIGUSR1, print)
assert run_state.script_signal_masks[0] == 1 << signal.SIGUSR1
assert signal.getsignal(signal.SIGUSR1) is print
assert signal.signal(signal.SIGUSR1, signal.SIG_DFL) is print
assert signal.getsignal(signal.SIGUSR1) is before is signal.SIG_DFL
assert not run_state.script_signal_masks[0]
faulthandler.register(signal.SIGUSR2)
assert run_state.script_signal_masks[0] == 1 << signal.SIGUSR2
"""
    assert_holds_in_worker(runner, claims)
