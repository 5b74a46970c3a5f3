"""``paceline doctor``: every problem comes with a fix, and two machines can measure the link between them."""

from __future__ import annotations

import io
import json
import re
import socket
import threading
from pathlib import Path

import pytest
import torch
from rich.console import Console as Screen

from paceline import __version__
from paceline.cli.commands import doctor
from paceline.cli.commands.doctor_checks import (
    OK,
    TROUBLE,
    CheckResult,
    Speeds,
    Station,
    _accelerators,
    bandwidth,
    examine,
)
from paceline.errors import ConfigError, HostError, UsageError
from paceline.network.job_key import FILE_VARIABLE, VARIABLE
from paceline.network.listener import Listener

KEYED = {VARIABLE: bytes(range(32)).hex()}


def found(findings: list[CheckResult], what: str) -> CheckResult:
    return next(finding for finding in findings if finding.what == what)


def test_a_machine_that_can_train_has_no_trouble_and_every_warning_has_a_fix(tmp_path: Path) -> None:
    findings = examine(KEYED, tmp_path / "runs" / "later")
    assert [finding for finding in findings if finding.state == TROUBLE] == []
    assert all(bool(finding.fix) == (finding.state != OK) for finding in findings)
    assert f"paceline {__version__}" in found(findings, "versions").told
    assert KEYED[VARIABLE] not in str(findings)
    assert found(findings, "job key").told.startswith("found, fingerprint ")


def test_a_trouble_does_not_hide_the_other_findings(tmp_path: Path) -> None:
    key = tmp_path / "key"
    key.write_text("no key")
    key.chmod(0o644)
    with socket.create_server(("", 0)) as taken:
        port = taken.getsockname()[1]
        findings = examine({FILE_VARIABLE: str(key)}, tmp_path, port, "eth77")
    assert found(findings, "port").told == f"any address port {port} is in use"
    assert "--interface eth77" in found(findings, "address").told
    assert found(findings, "job key").fix == f"chmod 600 {key}"
    assert found(findings, "disk").state == OK
    screen = Screen(file=io.StringIO(), width=200)
    assert doctor._show(findings, False, screen) == HostError.exit_code


@pytest.mark.parametrize(
    ("asked", "told"),
    [
        ("", "by nccl with at most 2 workers, in shared memory with more"),
        ("off", "in shared memory (no NCCL: PACELINE_GROUPS=off)"),
    ],
)
def test_gpus_are_listed_with_the_way_of_gradients(asked: str, told: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda number: f"GPU {number}")
    monkeypatch.setenv("PACELINE_GROUPS", asked)
    assert _accelerators() == (f"GPU 0, GPU 1; --pace sync averages gradients {told}", "")


@pytest.mark.slow
@pytest.mark.parametrize("insecure", [False, True], ids=["tls", "plain"])
def test_two_sides_measure_the_link_between_them(insecure: bool, capsys: pytest.CaptureFixture[str]) -> None:
    told = io.StringIO()
    listening = threading.Event()

    class Told(io.StringIO):
        def write(self, text: str) -> int:
            told.write(text)
            if "listening at port" in told.getvalue():
                listening.set()
            return len(text)

    environment = {} if insecure else KEYED
    side = threading.Thread(target=doctor.listen, args=(environment, 0, insecure, Screen(file=Told()), 1))
    side.start()
    assert listening.wait(30)
    match = re.search(r"listening at port (\d+)", told.getvalue())
    assert match
    peer = f"127.0.0.1:{match[1]}"
    assert doctor.show_peer(environment, peer, insecure, True, Screen(file=io.StringIO())) == 0
    side.join(30)
    findings = {finding["what"]: finding for finding in json.loads(capsys.readouterr().out)}
    assert findings["link"]["told"].startswith(f"{peer} answers; {'not encrypted' if insecure else 'TLS 1.3'}")
    assert findings["peer"]["told"] == f"paceline {__version__}"
    assert re.fullmatch(r"[\d.]+ ms \(median of 100\)", findings["round trip"]["told"])
    assert re.match(r"[\d,]+ MB/s there, [\d,]+ MB/s back, [\d,]+ MB/s each way at once", findings["bandwidth"]["told"])
    assert ("warning: no encryption" in told.getvalue()) == insecure
    assert "another machine measures" in told.getvalue()


def test_a_wrong_key_a_missing_key_and_a_missing_listener_are_reported() -> None:
    refused: list[str] = []
    listener = Listener(Station(KEYED).end, port=0, on_refused=refused.append)
    other = Station({VARIABLE: bytes(range(1, 33)).hex()})
    with pytest.raises(HostError, match="another job key"):
        other.measure("127.0.0.1", listener.port)
    listener.close()
    assert len(refused) == 1
    with pytest.raises(ConfigError, match="need a job key"):
        Station({})
    with pytest.raises(HostError, match=r"within 0\.1 s: connection refused"):
        Station(KEYED).measure("127.0.0.1", listener.port, 0.1)


@pytest.mark.parametrize("text", ["node7:", ":80", "node7:http", "node7:0", "node7:65536", ""])
def test_an_invalid_address_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="it must be HOST or HOST:PORT"):
        doctor.address(text)


def test_the_port_of_an_address_is_optional() -> None:
    assert doctor.address("node7:29777") == ("node7", 29777)
    assert doctor.address("[::1]:80") == ("::1", 80)
    assert doctor.address("node7") == ("node7", doctor.PORT)
    assert doctor.address("[::1]") == doctor.address("::1") == ("::1", doctor.PORT)
    assert doctor.address("fd00::7:80") == ("fd00::7:80", doctor.PORT)


@pytest.mark.parametrize(("back", "fix"), [(118.0, ""), (12.0, "--codec int4")])
def test_a_codec_is_recommended_for_a_slow_link(back: float, fix: str) -> None:
    found = bandwidth(Speeds(__version__, 0.001, 118.0, back, 70.0))
    assert found.told.startswith(f"118 MB/s there, {back:.0f} MB/s back, 70 MB/s each way at once")
    assert ("take 3.3 s" in found.told) is bool(fix)
    assert fix in found.fix
    assert bool(found.fix) is bool(fix)
