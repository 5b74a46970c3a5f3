"""A program that the tests' fork server starts behaves as it does in a new interpreter."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import fork_server
from tests.support.processes.runner import Runner

PROGRAMS = {
    "surroundings": """
import os, signal, sys
print(__name__, __file__, sys.argv, sys.orig_argv, sys.path, os.getcwd(), sorted(os.environ.items()), input())
print(os.getppid(), os.getpgrp(), os.getsid(0), signal.getsignal(signal.SIGINT), sys.stdout.line_buffering)
print([open(f"/proc/self/{name}").read().rstrip("\\0") for name in ("cmdline", "environ")])
""",
    "error": "def fail():\n    raise ValueError('no')\nfail()",
    "exit code": "import sys; sys.exit(3)",
    "exit message": "import sys; sys.exit('no')",
    "Ctrl-C": "raise KeyboardInterrupt",
    "kill": "import os; os.kill(os.getpid(), 9)",
    "end": """
import atexit, threading
left_open = open(1, "w", closefd=False)
left_open.write("unflushed")
atexit.register(print, "atexit", flush=True)
threading.Thread(target=lambda: (threading.main_thread().join(), print("thread", flush=True))).start()
""",
    "child": """
import os, subprocess, sys
readable, writable = os.pipe()
code = f"import os; os.write({writable}, b'%d %d' % (os.getppid(), os.getsid(0)))"
child = subprocess.Popen([sys.executable, "-P", "-c", code], pass_fds=[writable], start_new_session=True)
os.close(writable)
print(open(readable).read() == f"{os.getpid()} {child.pid}", child.wait())
""",
}


@pytest.fixture(autouse=True)
def _needs_the_server(request: pytest.FixtureRequest) -> None:
    if request.config.option.no_fork_server:
        pytest.skip("--no-fork-server")


def outcome(program: str, directory: Path, **variables: str) -> tuple[int, str, str]:
    (directory / "program.py").write_text(program)
    command = [sys.executable, "program.py", "a b"]
    environment = os.environ | variables
    done = subprocess.run(command, cwd=directory, env=environment, input="typed", capture_output=True, text=True)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize("name", PROGRAMS)
def test_fork_behaves_like_new_interpreter(name: str, tmp_path: Path) -> None:
    with fork_server.bypassed():
        expected = outcome(PROGRAMS[name], tmp_path)
    assert outcome(PROGRAMS[name], tmp_path) == expected


@pytest.mark.parametrize(
    ("variables", "is_fork"),
    [({}, True), ({"ANY": "1"}, True), ({"PYTHONHASHSEED": "7"}, False), ({"PYTHONWARNINGS": "error"}, False)],
)
def test_startup_variables_force_new_interpreter(variables: dict[str, str], is_fork: bool, tmp_path: Path) -> None:
    assert outcome("import sys; print('torch' in sys.modules)", tmp_path, **variables) == (0, f"{is_fork}\n", "")


def test_ignored_signal_is_inherited(tmp_path: Path) -> None:
    before = signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    try:
        assert outcome("import signal; signal.raise_signal(signal.SIGUSR1)", tmp_path)[0] == 0
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_forks_draw_different_random_numbers(tmp_path: Path) -> None:
    program = "import random, numpy, torch; print(random.random(), numpy.random.rand(), torch.rand(4).sum().item())"
    first, second = (outcome(program, tmp_path)[1].split() for _ in range(2))
    assert [a != b for a, b in zip(first, second, strict=True)] == [True] * 3


STUCK_SCRIPT = """
import signal
import paceline


def never_returns():
    print("is stuck", flush=True)
    signal.pause()
    signal.pause()


paceline.init()
never_returns()
"""


@pytest.mark.slow
def test_hanging_run_fails_with_stacks_of_launcher_and_worker(runner: Runner) -> None:
    running = runner.start_run(STUCK_SCRIPT, "--workers", "1")
    running.wait_for_output("is stuck")
    running._timeout_s = 0
    with pytest.raises(AssertionError, match="it hangs") as failure:
        running.end()
    assert "in never_returns" in str(failure.value)
    assert "launcher.py" in str(failure.value)
