"""Claims about what scripts read of the run's standard input."""

from __future__ import annotations

import os
import subprocess
import sys
import termios

import pytest

from tests.support.paths import ROOT
from tests.support.timeouts import scaled_timeout

# Workers are forked one after the other, as when one takes the place of another that has died.
WORKERS = r"""
import os, sys
from paceline.core.process.standard_input import SharedStdin

given = SharedStdin()
for together in (2, 1):
    for worker in range(together):
        if os.fork() == 0:
            given.install_in_worker(worker, lambda: False, lambda: print("unexpected"))
            said = (input(), len(rest := sys.stdin.read()), rest[-5:-1], os.read(0, 100))
            os.write(1, f"{said}\n".encode())
            os._exit(0)
    for worker in range(together):
        os.wait()
"""


@pytest.mark.parametrize("lines", [1, 20_000])
def test_every_worker_reads_all_piped_input(lines: int) -> None:
    text = "yes\n" + "".join(f"{line:05}\n" for line in range(lines))
    done = subprocess.run(
        [sys.executable, "-c", WORKERS],
        cwd=ROOT,
        input=text,
        capture_output=True,
        text=True,
        timeout=scaled_timeout(60),
    )
    expected = ("yes", 6 * lines, text[-5:-1], b"")  # the last is what a program reads that a script starts
    assert done.stdout.splitlines() == [str(expected)] * 3, done.stderr


TERMINAL_SIZE_SCRIPT = r"""
import os
from paceline.core.process.standard_input import SharedStdin

SharedStdin().install_in_worker(0, lambda: False, lambda: None)
size = os.get_terminal_size()
print(os.popen("stty size").read().split(), size.columns, os.read(0, 100), os.read(0, 100))
"""


def test_subprocess_sees_terminal_size_but_no_input() -> None:
    keyboard, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (40, 100))
    os.write(keyboard, b"for the script\n")
    done = subprocess.run(
        [sys.executable, "-c", TERMINAL_SIZE_SCRIPT],
        cwd=ROOT,
        stdin=terminal,
        capture_output=True,
        text=True,
        timeout=scaled_timeout(60),
    )
    os.close(keyboard)
    os.close(terminal)
    assert done.stdout == "['40', '100'] 100 b'' b''\n", done.stderr


PROMPT_SCRIPT = r"""
import os, sys
from paceline.core.process import standard_input

standard_input._POLL_INTERVAL_S = 0.01
given = standard_input.SharedStdin()
given.install_in_worker(int(sys.argv[1]), lambda: len(sys.argv) > 2, lambda: os.write(1, b"waits\n"))
os.write(1, input().encode())
"""


@pytest.mark.parametrize(("rank", "expected"), [("1", b"waits\nyes"), ("0", b"yes")])
def test_hidden_prompt_is_reported(rank: str, expected: bytes) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", PROMPT_SCRIPT, rank], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as worker:
        assert worker.stdout is not None
        prompt = worker.stdout.read(6) if rank == "1" else b""
        assert prompt + worker.communicate(b"yes\n")[0] == expected


def test_prompt_ends_on_interrupt() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", PROMPT_SCRIPT, "0", "interrupted"],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as worker:
        assert worker.stderr is not None
        assert worker.stderr.read().endswith(b"KeyboardInterrupt\n")
