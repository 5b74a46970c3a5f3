"""Claims about what `paceline run --hosts` starts where, and how it explains what a host lacks."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from paceline.cli.main import run_command_line
from paceline.config import Job
from paceline.errors import ConfigError, UsageError
from paceline.starters.agent.thread_counts import thread_limit, threads_per_worker
from paceline.starters.shell_quoting import quote_command_for_any_shell
from paceline.starters.ssh.host_report import logind_kills_at_logout, report
from paceline.starters.ssh.scale_hosts import move_job_to_hosts
from paceline.starters.ssh.ssh_hosts import (
    HostReport,
    check_cpu_and_glibc_compatible,
    count_workers_on_hosts,
    has_same_paceline_and_torch,
    is_ssh_server_overloaded,
    parse_worker_hosts,
    ssh_connection_error,
)

LOCAL_REPORT = HostReport(
    launcher_address="10.0.0.1",
    can_reach_launcher=True,
    torch_version="2.9.1+cpu",
    paceline_version="0.1.0",
)


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("localhost,10.0.0.7", ["localhost", "10.0.0.7"]),
        ("localhost:2, me@node-7:1", ["localhost", "localhost", "me@node-7"]),
        ("fd00::7,[fd00::8]:2", ["fd00::7", "fd00::8", "fd00::8"]),
    ],
)
def test_hosts_option_assigns_host_to_each_worker(text: str, hosts: list[str]) -> None:
    assert parse_worker_hosts(text) == hosts


@pytest.mark.parametrize("text", ["", ",", "-oProxyCommand=x", "a b", "a:0", "a:2222", "a:x", "a;b", "a:200,b:200"])
def test_invalid_hosts_option_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="hosts has"):
        parse_worker_hosts(text)


@pytest.mark.parametrize(
    ("stderr", "fix"),
    [
        ("No ED25519 host key is known for 10.0.0.7\nHost key verification failed.\n", "ssh me@10.0.0.7 "),
        ("WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!\nHost key verification failed.", "ssh-keygen -R 10.0.0.7"),
        ("me@10.0.0.7: Permission denied (publickey,password).", "ssh-copy-id me@10.0.0.7"),
        ("ssh: connect to host 10.0.0.7 port 22: Connection refused", "apt install openssh-server"),
        ("ssh: connect to host 10.0.0.7 port 22: No route to host", "ssh me@10.0.0.7 "),
        ("", "ssh me@10.0.0.7 "),
    ],
)
def test_login_failure_includes_fix_command(stderr: str, fix: str) -> None:
    assert fix in ssh_connection_error("me@10.0.0.7", stderr).fix


@pytest.mark.parametrize(
    ("stderr", "may_get_in"),
    [
        ("kex_exchange_identification: Connection closed by remote host", True),
        ("gate: Permission denied (publickey).\nkex_exchange_identification: Connection closed by remote host", False),
    ],
)
def test_login_is_retried_only_if_server_was_busy(stderr: str, may_get_in: bool) -> None:
    assert is_ssh_server_overloaded(255, stderr) is may_get_in


def test_missing_ssh_key_suggests_creating_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    refused = "Permission denied (publickey)."
    assert ssh_connection_error("node7", refused).fix == "ssh-keygen -t ed25519; ssh-copy-id node7"
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh" / "id_ed25519.pub").touch()
    assert ssh_connection_error("node7", refused).fix == "ssh-copy-id node7"


@pytest.mark.parametrize(
    ("there", "is_same"),
    [
        ({}, True),
        ({"torch_version": "2.9.1+cu128"}, True),  # for other devices, but the same version
        ({"paceline_version": ""}, False),
        ({"torch_version": "2.8.0"}, False),
    ],
)
def test_host_packages_are_reused_only_if_identical(there: dict[str, object], is_same: bool) -> None:
    assert has_same_paceline_and_torch(LOCAL_REPORT, msgspec.structs.replace(LOCAL_REPORT, **there)) == is_same


@pytest.mark.parametrize(
    ("processor", "libc", "what"),
    [
        ("aarch64", "2.36", r"a different CPU \(aarch64\)"),
        ("x86_64", "", "another C library than glibc"),
        ("x86_64", "2.9", "has glibc 2.9, and this machine's Python needs 2.31"),
    ],
)
def test_host_with_incompatible_python_is_refused(
    monkeypatch: pytest.MonkeyPatch, processor: str, libc: str, what: str
) -> None:
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    check_cpu_and_glibc_compatible("node7", "x86_64", "2.31", "2.31")
    with pytest.raises(ConfigError, match=what):
        check_cpu_and_glibc_compatible("node7", processor, libc, "2.31")


def test_cores_are_divided_among_workers() -> None:
    assert [threads_per_worker(None, 8, workers) for workers in (1, 3, 16)] == [8, 2, 1]
    assert threads_per_worker(5, 8, 3) == 5


@pytest.mark.parametrize("shell", ["sh", "bash", "zsh", "tcsh", "fish"])
def test_any_directory_name_survives_login_shell(shell: str) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    names = ["it's new! (50 %)", r"a\\b \' $HOME", "~*", "größe", ""]
    command = quote_command_for_any_shell(sys.executable, "-c", "import sys; print(sys.argv[1:])", *names)
    assert subprocess.run([shell, "-c", command], check=True, capture_output=True, text=True).stdout == f"{names}\n"


def test_local_host_report_is_complete() -> None:
    found = msgspec.convert(report("", "127.0.0.1", 1, ["torch", "not_installed"]), HostReport)
    assert (found.missing_packages, found.can_reach_launcher) == (["not_installed"], False)
    known = sys.modules["torch"].__version__ if "torch" in sys.modules else ""
    assert found.torch_version.startswith(known.partition("+")[0])  # the rest names a CUDA version


@pytest.mark.parametrize(
    ("main", "drop_in", "kills"),
    [
        ("#KillUserProcesses=yes", "", False),
        ("KillUserProcesses = yes", "", True),
        ("KillUserProcesses=yes", "KillUserProcesses=no", False),
        ("KillUserProcesses=yes\nKillExcludeUsers=ada", "KillExcludeUsers=bob", False),
        ("KillUserProcesses=yes", "KillOnlyUsers=bob", False),
        ("", "KillOnlyUsers=bob ada", True),
    ],
)
def test_host_reports_if_logind_kills_at_logout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, main: str, drop_in: str, kills: bool
) -> None:
    monkeypatch.setenv("LOGNAME", "ada")
    (tmp_path / "etc/systemd/logind.conf.d").mkdir(parents=True)
    (tmp_path / "etc/systemd/logind.conf").write_text(f"[Login]\n{main}\n")
    (tmp_path / "etc/systemd/logind.conf.d/site.conf").write_text(f"[Login]\n{drop_in}\n")
    assert logind_kills_at_logout(str(tmp_path)) == kills


@pytest.mark.parametrize(
    ("text", "num_stages", "num_server_only_hosts", "num_workers"),
    [("a,b:3", 1, 0, 4), ("a,b:3", 2, 0, 2), ("a:2,b,c:3,a", 1, 2, 3)],
)
def test_stages_and_server_hosts_reduce_number_of_workers(
    text: str, num_stages: int, num_server_only_hosts: int, num_workers: int
) -> None:
    assert count_workers_on_hosts(text, num_stages, num_server_only_hosts) == num_workers


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--hosts localhost:3 --layout pipeline:2", "hosts has 3 processes, and each worker needs 2"),
        ("--hosts localhost --servers 1 --server-hosts own", "no machine is left for workers"),
        ("--hosts other.invalid,localhost --layout pipeline:2", "the first of --hosts must be this machine"),
        ("--hosts localhost:2 --servers 2 --server-hosts 2", "server-hosts is 2, and the run has 1 machine"),
    ],
)
def test_hosts_that_do_not_fit_layout_are_refused_before_any_connection(
    options: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))  # without ssh
    (tmp_path / "train.py").touch()
    assert run_command_line(["run", *options.split(), "train.py"]) == UsageError.exit_code
    assert message in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"engine": "local", "hosts": None}, "it was started without --hosts"),
        ({"data": "own"}, "hosts has 3 workers; this run needs 2"),
    ],
)
def test_scale_hosts_refuses_run_that_cannot_continue_there(options: dict, message: str) -> None:
    job = Job("train", **{"engine": "ssh", "hosts": "a,b", "workers": 2, "max_workers": 2} | options)
    with pytest.raises(UsageError, match=message):
        move_job_to_hosts(job, "a,b,c")


@pytest.mark.parametrize(("here", "there", "threads"), [("", 0, 4), ("1", 0, 1), ("3", 2, 2), ("16", 0, 4)])
def test_threads_are_at_most_omp_num_threads_of_either_machine(
    monkeypatch: pytest.MonkeyPatch, here: str, there: int, threads: int
) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", here)
    assert threads_per_worker(None, 8, 2, thread_limit(there)) == threads
    assert threads_per_worker(5, 8, 2, thread_limit(there)) == 5
