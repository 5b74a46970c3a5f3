"""Claims about `paceline run --hosts`, with a real SSH server on the second of two hosts."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.starters.agent.agent_start import AGENT_MODULE
from tests.support.hosts.namespaces import Host
from tests.support.hosts.scripts import ENDLESS_TRAIN_SCRIPT, TRAIN_SCRIPT
from tests.support.hosts.ssh_server import REMOTE_USER, SERVER, processes_on, remote_user_home, ssh_server, trust
from tests.support.processes import dynamic_import
from tests.support.processes.runner import Runner, RunningCommand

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
def ssh_path(hosts: tuple[Host, Host], runner: Runner, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The PATH with which the first host reaches the second, where the test's folder is empty."""
    keys = tmp_path_factory.mktemp("keys")
    with ssh_server(hosts[1], keys, private_directory=runner.cwd) as found:
        trust(hosts[1], keys)
        yield found


def start(runner: Runner, hosts: tuple[Host, Host], path: str, *arguments: str, second: str = "") -> RunningCommand:
    both = f"localhost,{second or hosts[1].address}"
    return runner.start_in(hosts[0].exec_prefix, "-m", "paceline", "run", "--hosts", both, *arguments, PATH=path)


def await_no_processes(hosts: tuple[Host, Host]) -> None:
    """Waits until only the SSH server is left on both hosts."""
    until_s = time.monotonic() + 60
    while left := [process for host in hosts for process in processes_on(host) if "[listener]" not in process]:
        assert time.monotonic() < until_s, left


def test_wrap_in_dynamic_import_trains_on_two_hosts(runner: Runner, hosts: tuple[Host, Host], ssh_path: str) -> None:
    dynamic_import.write_project(runner)
    dynamic_import.assert_trained(start(runner, hosts, ssh_path, "--port", "31000", "train.py").end())
    await_no_processes(hosts)


def test_late_agent_of_stopped_run_frees_port(
    runner: Runner, hosts: tuple[Host, Host], tmp_path_factory: pytest.TempPathFactory
) -> None:
    keys = tmp_path_factory.mktemp("keys")
    os.mkfifo(keys / "gate")
    (keys / "login.sh").write_text(
        f'case "$SSH_ORIGINAL_COMMAND" in *{AGENT_MODULE}*) mkdir {keys}/held 2>/dev/null && cat {keys}/gate;; esac\n'
        'exec sh -c "$SSH_ORIGINAL_COMMAND"\n'
    )
    runner.write("train.py", TRAIN_SCRIPT)
    with ssh_server(hosts[1], keys, runner.cwd, settings=f"ForceCommand sh {keys}/login.sh") as path:
        trust(hosts[1], keys)
        stopped = start(runner, hosts, path, "--port", "31000", "train.py", "two.json")
        with (keys / "gate").open("w"):  # opens when the agent's login waits there
            stopped.signal(signal.SIGINT)
            assert stopped.end().code == 130
        while not all(each.startswith(("paceline:", "sshd")) for each in processes_on(hosts[1]) if each):
            pass  # until the agent has started
        ended = start(runner, hosts, path, "--port", "31000", "train.py", "two.json").end()
        assert ended.code == 0, ended.err


def test_single_command_trains_on_two_hosts(runner: Runner, hosts: tuple[Host, Host], ssh_path: str) -> None:
    runner.write("train.py", TRAIN_SCRIPT)
    ended = start(runner, hosts, ssh_path, "train.py", "two.json").end()
    assert ended.code == 0, ended.err
    await_no_processes(hosts)
    runner.python("train.py", "one.json")
    two, process = (json.loads((runner.cwd / name).read_text()) for name in ("two.json", "one.json"))
    for a, b in zip(two, process, strict=True):
        assert a == pytest.approx(b, rel=1e-12, abs=1e-12)
    assert (ended.summary["status"], ended.summary["workers"], ended.summary["steps"]) == ("done", 2, 24)
    assert ended.summary["bytes_sent"] > 0
    assert [word for word in ("warning:", "compared", "is lost", "holds the run") if word in ended.out] == []


def test_first_step_is_compared_on_two_hosts_if_required(
    runner: Runner, hosts: tuple[Host, Host], ssh_path: str
) -> None:
    runner.write("train.py", TRAIN_SCRIPT)
    ended = start(runner, hosts, ssh_path, "--check-first-step", "error", "train.py", "two.json").end()
    assert ended.code == 0, ended.err
    assert any("first step matches one process" in event.get("text", "") for event in ended.events)


def test_host_with_different_user_needs_only_python(
    runner: Runner, hosts: tuple[Host, Host], tmp_path_factory: pytest.TempPathFactory
) -> None:
    runner.write("maße.py", "WORD = 'brought'")
    (runner.cwd / "data").mkdir()
    runner.write("data/number.csv", "7")
    runner.write("train.py", f"{SHOWS}{TRAIN_SCRIPT}")
    keys = tmp_path_factory.mktemp("keys")
    friend = f"{REMOTE_USER}@{hosts[1].address}"
    with remote_user_home() as home, ssh_server(hosts[1], keys, private_directory=runner.cwd, home=home) as path:
        trust(hosts[1], keys)
        first = start(runner, hosts, path, "train.py", "two.json", "data", second=friend).end()
        assert first.code == 0, first.err
        assert "copied " in first.out
        again = start(runner, hosts, path, "train.py", "two.json", "data", second=friend).end()
        assert again.code == 0, again.err
        assert "copied " not in again.out
    for directory in (runner.cwd / "runs").iterdir():
        assert f"brought 7 {home}/cache/paceline/" in (directory / "logs" / "worker-1.log").read_text()


def test_host_that_lacks_imported_package_gets_copy_of_python(
    runner: Runner, hosts: tuple[Host, Host], ssh_path: str
) -> None:
    packages = runner.cwd / "lib/site-packages"
    packages.mkdir(parents=True)
    (packages / "only_here.py").touch()
    runner.write("train.py", f"import only_here\n{TRAIN_SCRIPT}")
    command = ("-m", "paceline", "run", "--hosts", f"localhost,{hosts[1].address}", "train.py", "two.json")
    ended = runner.start_in(hosts[0].exec_prefix, *command, PATH=ssh_path, PYTHONPATH=str(packages)).end()
    assert ended.code == 0, ended.err
    assert "lacks only_here" in ended.out


def test_remote_traceback_shows_only_script_lines(runner: Runner, hosts: tuple[Host, Host], ssh_path: str) -> None:
    runner.write("train.py", f"import os\nassert os.path.exists('only' + '-here')\n{TRAIN_SCRIPT}")
    runner.write("only-here", "")
    ended = start(runner, hosts, ssh_path, "--exclude-files", "only-here", "train.py", "two.json").end()
    assert f"error: worker 1 on {hosts[1].address} raised AssertionError" in ended.err
    frames = [line for line in ended.err.splitlines() if line.startswith("  File ")]
    assert len(frames) == 1, ended.err
    assert frames[0].endswith('train.py", line 2, in <module>')


def test_ssh_start_works_with_connection_limit(
    runner: Runner, hosts: tuple[Host, Host], tmp_path_factory: pytest.TempPathFactory
) -> None:
    runner.write("train.py", TRAIN_SCRIPT)
    keys = tmp_path_factory.mktemp("keys")
    with ssh_server(hosts[1], keys, private_directory=runner.cwd, settings="MaxStartups 1:100:2") as path:
        trust(hosts[1], keys)
        ended = start(runner, hosts, path, "train.py", "five.json", second=f"{hosts[1].address}:4").end()
    assert ended.code == 0, ended.err


@pytest.mark.parametrize("by", ["ctrl-c", "cable"])
def test_no_process_remains_on_either_host(runner: Runner, hosts: tuple[Host, Host], ssh_path: str, by: str) -> None:
    runner.write("forever.py", ENDLESS_TRAIN_SCRIPT)
    running = start(
        runner, hosts, ssh_path, "--reconnect-timeout", "20", "--min-workers", "2", "--standby", "none", "forever.py"
    )
    running.wait_for_output("it trains")
    if by == "ctrl-c":
        running.signal(signal.SIGINT)
        ended = running.end()
        assert ended.code == 130
        assert "Continue with: paceline resume" in ended.err
    else:
        hosts[1].cut()
        ended = running.end()
        assert ended.code == 5
        # The worker's proxy and the table of machines both give up after 20 s.
        assert re.search(f"worker 1 on {hosts[1].address} (did not reconnect within 20 s|is lost)", ended.err)
        assert f"connect to host {hosts[1].address} port 22" in ended.err or "does not answer" in ended.err
        assert "--min-workers 1 trains on without it" in ended.err
    await_no_processes(hosts)


def test_run_names_directory_of_standby_with_copied_script(
    runner: Runner, hosts: tuple[Host, Host], ssh_path: str
) -> None:
    runner.write("forever.py", ENDLESS_TRAIN_SCRIPT)
    running = start(runner, hosts, ssh_path, "forever.py")
    running.wait_for_output("it trains")
    while " attach /" not in (shown := runner.paceline("runs", "show", "last").out):
        pass
    running.signal(signal.SIGINT)
    running.end()
    assert Path(shown.partition("paceline attach ")[2].split()[0], "run.json").is_file()
    await_no_processes(hosts)
