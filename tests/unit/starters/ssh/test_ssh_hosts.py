"""Claims about what `paceline run --hosts` starts where, and how it explains what a host lacks."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from paceline.errors import ConfigError, UsageError
from paceline.starters.shell_quoting import in_any_shell
from paceline.starters.ssh.host_report import kills_at_logout, report
from paceline.starters.ssh.ssh_hosts import (
    HostReport,
    check_machine,
    copy_command,
    first_words,
    has_packages,
    has_script,
    host_of_each,
    is_turned_away,
    refusal,
    threads_each,
)

SCRIPT = "/my work/train.py"
HERE = HostReport(address="10.0.0.1", is_reached=True, files={SCRIPT: "1f"}, torch="2.9.1+cpu", paceline="0.1.0")


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("localhost,10.0.0.7", ["localhost", "10.0.0.7"]),
        ("localhost:2, me@node-7:1", ["localhost", "localhost", "me@node-7"]),
        ("fd00::7,[fd00::8]:2", ["fd00::7", "fd00::8", "fd00::8"]),
    ],
)
def test_each_worker_has_a_host(text: str, hosts: list[str]) -> None:
    assert host_of_each(text) == hosts


@pytest.mark.parametrize("text", ["", ",", "-oProxyCommand=x", "a b", "a:0", "a:2222", "a:x", "a;b", "a:200,b:200"])
def test_other_texts_are_refused(text: str) -> None:
    with pytest.raises(UsageError, match="hosts has"):
        host_of_each(text)


@pytest.mark.parametrize(
    ("said", "fix"),
    [
        ("No ED25519 host key is known for 10.0.0.7\nHost key verification failed.\n", "ssh me@10.0.0.7 "),
        ("WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!\nHost key verification failed.", "ssh-keygen -R 10.0.0.7"),
        ("me@10.0.0.7: Permission denied (publickey,password).", "ssh-copy-id me@10.0.0.7"),
        ("ssh: connect to host 10.0.0.7 port 22: Connection refused", "apt install openssh-server"),
        ("ssh: connect to host 10.0.0.7 port 22: No route to host", "ssh me@10.0.0.7 "),
        ("", "ssh me@10.0.0.7 "),
    ],
)
def test_a_refusal_comes_with_the_command_that_mends_it(said: str, fix: str) -> None:
    assert fix in refusal("me@10.0.0.7", said).fix


@pytest.mark.parametrize(
    ("said", "may_get_in"),
    [
        ("kex_exchange_identification: Connection closed by remote host", True),
        ("gate: Permission denied (publickey).\nkex_exchange_identification: Connection closed by remote host", False),
    ],
)
def test_a_login_is_tried_again_only_if_the_server_was_busy(said: str, may_get_in: bool) -> None:
    assert is_turned_away(255, said) is may_get_in


def test_who_has_no_key_is_told_to_make_one_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    refused = "Permission denied (publickey)."
    assert refusal("node7", refused).fix == "ssh-keygen -t ed25519; ssh-copy-id node7"
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh" / "id_ed25519.pub").touch()
    assert refusal("node7", refused).fix == "ssh-copy-id node7"


@pytest.mark.parametrize(
    ("there", "packages", "script"),
    [
        ({}, True, True),
        ({"torch": "2.9.1+cu128"}, True, True),  # for other devices, but the same version
        ({"paceline": ""}, False, True),
        ({"torch": "2.8.0"}, False, True),
        ({"missing": ["/my work"]}, True, False),
        ({"files": {SCRIPT: ""}}, True, False),
        ({"files": {SCRIPT: "2e"}}, True, False),
    ],
)
def test_a_host_is_used_as_it_is_only_if_it_has_the_same(
    there: dict[str, object], packages: bool, script: bool
) -> None:
    found = msgspec.structs.replace(HERE, **there)
    assert (has_packages(HERE, found), has_script(HERE, found, "/my work")) == (packages, script)


@pytest.mark.parametrize(
    ("processor", "libc", "what"),
    [
        ("aarch64", "2.36", r"another processor \(aarch64\)"),
        ("x86_64", "", "another C library than glibc"),
        ("x86_64", "2.9", "has glibc 2.9, and this machine's Python needs 2.31"),
    ],
)
def test_a_host_that_cannot_run_this_python_is_refused(
    monkeypatch: pytest.MonkeyPatch, processor: str, libc: str, what: str
) -> None:
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    check_machine("node7", "x86_64", "2.31", "2.31")
    with pytest.raises(ConfigError, match=what):
        check_machine("node7", processor, libc, "2.31")


def test_each_worker_gets_its_share_of_the_cores() -> None:
    assert [threads_each(None, 8, workers) for workers in (1, 3, 16)] == [8, 2, 1]
    assert threads_each(5, 8, 3) == 5


@pytest.mark.parametrize("shell", ["sh", "bash", "zsh", "tcsh", "fish"])
def test_a_folder_of_any_name_passes_the_login_shell(shell: str) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    names = ["it's new! (50 %)", r"a\\b \' $HOME", "~*", "größe", ""]
    command = in_any_shell(sys.executable, "-c", "import sys; print(sys.argv[1:])", *names)
    assert subprocess.run([shell, "-c", command], check=True, capture_output=True, text=True).stdout == f"{names}\n"


def test_what_passes_a_shell_is_quoted() -> None:
    assert shlex.split(first_words("/a b/$(c)"))[1] == "/a b/$(c)"
    assert shlex.split(copy_command("me@fd00::7", "/a b", "/a b/c"))[5:9] == ["--", "a b", "|", "ssh"]


def test_the_report_of_this_machine_is_complete(tmp_path: Path) -> None:
    script = str(tmp_path / "train.py")
    Path(script).write_text("")
    found = msgspec.convert(report("", [script, "/a.py"], [str(tmp_path), "/none"], "127.0.0.1", 1), HostReport)
    assert (found.missing, found.is_reached) == (["/none"], False)
    assert found.files[script] > found.files["/a.py"] == ""
    assert found.host
    known = sys.modules["torch"].__version__ if "torch" in sys.modules else ""
    assert found.torch.startswith(known.partition("+")[0])  # the rest names a CUDA version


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
def test_a_host_reports_if_logind_kills_at_logout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, main: str, drop_in: str, kills: bool
) -> None:
    monkeypatch.setenv("LOGNAME", "ada")
    (tmp_path / "etc/systemd/logind.conf.d").mkdir(parents=True)
    (tmp_path / "etc/systemd/logind.conf").write_text(f"[Login]\n{main}\n")
    (tmp_path / "etc/systemd/logind.conf.d/site.conf").write_text(f"[Login]\n{drop_in}\n")
    assert kills_at_logout(str(tmp_path)) == kills
