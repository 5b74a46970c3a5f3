"""Claims about `paceline run --hosts`, with a real SSH server on the second of two hosts."""

from __future__ import annotations

import json
import shutil
import signal
import time
from collections.abc import Iterator

import pytest

from tests.support.hosts.namespaces import Host
from tests.support.hosts.scripts import FOREVER, TRAIN
from tests.support.hosts.ssh_server import FRIEND, SERVER, home_of_friend, processes_on, ssh_server, trust
from tests.support.processes.runner import Runner, Running

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]

SHOWS = """
import sys
from maße import WORD
print(WORD, open(sys.argv[2] + "/number.csv").read(), __file__)
"""


@pytest.fixture
def path(hosts: tuple[Host, Host], runner: Runner, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The PATH with which the first host reaches the second, where the test's folder is empty."""
    keys = tmp_path_factory.mktemp("keys")
    with ssh_server(hosts[1], keys, own=runner.folder) as found:
        trust(hosts[1], keys)
        yield found


def start(runner: Runner, hosts: tuple[Host, Host], path: str, *arguments: str, second: str = "") -> Running:
    both = f"localhost,{second or hosts[1].address}"
    return runner.start_in(hosts[0].inside, "-m", "paceline", "run", "--hosts", both, *arguments, PATH=path)


def await_quiet(hosts: tuple[Host, Host]) -> None:
    """Waits until only the SSH server is left on both hosts."""
    until_s = time.monotonic() + 60
    while left := [one for host in hosts for one in processes_on(host) if "[listener]" not in one]:
        assert time.monotonic() < until_s, left


@pytest.mark.slow
def test_one_command_trains_on_two_hosts(runner: Runner, hosts: tuple[Host, Host], path: str) -> None:
    runner.write("train.py", TRAIN)
    ended = start(runner, hosts, path, "train.py", "two.json").end()
    assert ended.code == 0, ended.err
    await_quiet(hosts)
    runner.python("train.py", "one.json")
    two, one = (json.loads((runner.folder / name).read_text()) for name in ("two.json", "one.json"))
    for a, b in zip(two, one, strict=True):
        assert a == pytest.approx(b, rel=1e-12, abs=1e-12)
    assert (ended.summary["status"], ended.summary["workers"], ended.summary["steps"]) == ("done", 2, 24)
    assert ended.summary["bytes_sent"] > 0


def test_a_machine_of_another_user_needs_nothing_but_python(
    runner: Runner, hosts: tuple[Host, Host], tmp_path_factory: pytest.TempPathFactory
) -> None:
    runner.write("maße.py", "WORD = 'brought'")
    (runner.folder / "data").mkdir()
    runner.write("data/number.csv", "7")
    runner.write("train.py", f"{SHOWS}{TRAIN}")
    keys = tmp_path_factory.mktemp("keys")
    friend = f"{FRIEND}@{hosts[1].address}"
    with home_of_friend() as home, ssh_server(hosts[1], keys, own=runner.folder, home=home) as path:
        trust(hosts[1], keys)
        first = start(runner, hosts, path, "train.py", "two.json", "data", second=friend).end()
        assert first.code == 0, first.err
        assert "copied " in first.out
        again = start(runner, hosts, path, "train.py", "two.json", "data", second=friend).end()
        assert again.code == 0, again.err
        assert "copied " not in again.out
    for directory in (runner.folder / "runs").iterdir():
        assert f"brought 7 {home}/cache/paceline/" in (directory / "logs" / "worker-1.log").read_text()


def test_an_exception_on_another_host_shows_only_the_lines_of_the_script(
    runner: Runner, hosts: tuple[Host, Host], path: str
) -> None:
    runner.write("train.py", f"import os\nassert os.path.exists('only' + '-here')\n{TRAIN}")
    runner.write("only-here", "")
    ended = start(runner, hosts, path, "train.py", "two.json").end()
    assert "error: worker 1 raised AssertionError" in ended.err
    frames = [line for line in ended.err.splitlines() if line.startswith("  File ")]
    assert len(frames) == 1, ended.err
    assert frames[0].endswith('train.py", line 2, in <module>')


def test_a_host_may_let_few_in_at_a_time(
    runner: Runner, hosts: tuple[Host, Host], tmp_path_factory: pytest.TempPathFactory
) -> None:
    runner.write("train.py", TRAIN)
    keys = tmp_path_factory.mktemp("keys")
    with ssh_server(hosts[1], keys, own=runner.folder, settings="MaxStartups 1:100:2") as path:
        trust(hosts[1], keys)
        ended = start(runner, hosts, path, "train.py", "five.json", second=f"{hosts[1].address}:4").end()
    assert ended.code == 0, ended.err


@pytest.mark.parametrize("by", ["ctrl-c", "cable"])
def test_no_process_is_left_on_either_host(runner: Runner, hosts: tuple[Host, Host], path: str, by: str) -> None:
    runner.write("forever.py", FOREVER)
    running = start(
        runner, hosts, path, "--reconnect-timeout", "20", "--min-workers", "2", "--standby", "none", "forever.py"
    )
    running.until("it trains")
    if by == "ctrl-c":
        running.signal(signal.SIGINT)
        ended = running.end()
        assert ended.code == 130
        assert "Continue with: paceline resume" in ended.err
    else:
        hosts[1].cut()
        ended = running.end()
        assert ended.code == 5
        assert f"worker 1 on {hosts[1].address} did not reconnect within 20 s" in ended.err
        assert f"connect to host {hosts[1].address} port 22" in ended.err
        assert "--min-workers 1 trains on without it" in ended.err
    await_quiet(hosts)
