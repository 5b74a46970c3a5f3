"""Claims about ``--pace auto`` and ``--codec auto`` on several machines, given what the trial's workers report."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from paceline.cli.commands.auto_pace import keep_choosing, resolve_auto_pace
from paceline.cli.main import run_command_line
from paceline.cli.parsing.options import resolve_options
from paceline.config import Job
from paceline.errors import ConfigError, Interrupted, PacelineError, ScriptError
from paceline.events import FILES_NOTICE_KIND, Notice, Record
from paceline.protocol.hosts.trial_reports import TRIAL_NOTICE_KIND, LinkSpeed, WorkerTrialReport, is_trial_over


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def choose(
    auto: str = "pace codec balance", error: PacelineError | None = None, script: dict | None = None, **options: Any
) -> str:
    """Returns the line for four unequal machines at 40 Mbit/s. ``error``: what the script raises with local steps."""

    def run_trial(job: Job, watch: Callable[[Record], None]) -> None:
        if error is not None and job.pace.averages_parameters:
            raise error
        for rank, step_s in enumerate((0.04, 0.04, 0.08, 0.08)):
            report = WorkerTrialReport(rank, 4, f"host {rank}", LinkSpeed(5e6, 1e-3), [step_s, 9.0, step_s], 2_200_000)
            report = msgspec.structs.replace(report, **{"can_balance": True, "has_stopped": True} | (script or {}))
            watch(Notice(0.0, TRIAL_NOTICE_KIND, msgspec.json.encode(report).decode()))
        raise AssertionError("the trial was not ended")

    lines: list[str] = []
    resolve_auto_pace(Job("train", workers=4, engine="ray", **options), auto.split(), run_trial, lines.append)
    return lines[-1]


def test_line_gives_choice_and_reason() -> None:
    assert choose("codec") == (
        "auto  --pace sync --codec int4: a step computes for 40 ms to 80 ms, and its exchange takes 660 ms, or 95 ms "
        "with int4 (40.0 Mbit/s, round trip 1 ms)"
    )


@pytest.mark.parametrize(
    ("arguments", "choice", "reason"),
    [
        ({"auto": "pace"}, "overlap:12:1 --codec none", "660 ms"),
        ({"script": {"can_balance": False}}, "overlap:4:1 --codec int8", "with int8"),
        ({"script_kind": "ddp"}, "overlap:4:1 --codec int8", "with int8"),
        ({"split_batches": True, "script": {"can_balance": False}}, "overlap:4:1 --codec int8", "with int8"),
        ({"error": ConfigError("needs gradients")}, "sync --codec int4 --balance", "no local steps: needs gradients"),
        ({"script": {"has_sparse_gradients": True}}, "sync --codec int4 --balance", "sparse"),
        ({"batches_per_step": 8}, "sync --codec none", "--batches-per-step"),
        ({"error": ScriptError("raised")}, "sync --codec none", "not measured: raised"),
        ({"script": {"step_times_s": []}}, "sync --codec none", "not measured: the script ended or saved"),
        ({"script": {"link": None}}, "sync --codec none", "one machine"),
    ],
)
def test_choice_respects_options_and_script(arguments: dict, choice: str, reason: str) -> None:
    line = choose(**arguments)
    assert line.startswith(f"auto  --pace {choice}: ")
    assert reason in line


def test_files_copied_in_trial_are_named() -> None:
    notice = Notice(0.0, FILES_NOTICE_KIND, "copying to other machines: .env (hidden)")
    lines: list[str] = []
    resolve_auto_pace(Job("train", engine="ray"), ["pace"], lambda job, watch: watch(notice), lines.append)
    assert notice.text in lines


def test_interrupted_trial_starts_no_run() -> None:
    with pytest.raises(Interrupted):
        choose(error=Interrupted("stopped"))


def test_trial_ends_if_worker_waits_for_stopped_one() -> None:
    stopped = WorkerTrialReport(0, 2, "a", step_times_s=[0.1], has_stopped=True)
    for reports in ([stopped], [stopped, WorkerTrialReport(1, 2, "b", step_times_s=[0.1])]):
        assert not is_trial_over(reports, idle_s=1)
        assert is_trial_over(reports, idle_s=1000)


@pytest.mark.parametrize(
    ("slow_steps_s", "is_over"), [([3.1, 3.2], True), ([4.2, 4.5], False), ([4.2, 4.5, 4.1], True)]
)
def test_worker_that_seems_slower_is_timed_once_more(slow_steps_s: list[float], is_over: bool) -> None:
    reports = [
        WorkerTrialReport(0, 2, "a", step_times_s=[3.0, 3.1, 3.0]),
        WorkerTrialReport(1, 2, "b", step_times_s=slow_steps_s),
    ]
    assert is_trial_over(reports, idle_s=0) == is_over


@pytest.mark.parametrize(("slow_steps_s", "step_times"), [([4.2, 4.5, 3.1], "3,3"), ([4.2, 4.5, 4.1], "3,4.2")])
def test_balance_needs_three_slow_steps_and_begins_with_their_time(slow_steps_s: list[float], step_times: str) -> None:
    def run_trial(job: Job, watch: Callable[[Record], None]) -> None:
        for rank, steps_s in ((1, slow_steps_s), (0, [3.0] * 3)):
            report = WorkerTrialReport(rank, 2, f"host {rank}", LinkSpeed(5e6, 1e-3), steps_s, 10**8, can_balance=True)
            watch(Notice(0.0, TRIAL_NOTICE_KIND, msgspec.json.encode(report).decode()))

    job = resolve_auto_pace(Job("train", engine="ray"), ["pace", "codec", "balance"], run_trial, lambda _: None)
    assert (job.balance, job.step_times) == (step_times != "3,3", step_times)


@pytest.mark.parametrize(
    ("flags", "variables", "measured", "scale_lr"),
    [
        ({"auto": True}, {"PACELINE_PACE": "async", "PACELINE_SCALE_LR": "2"}, ("pace", "codec", "balance"), "auto"),
        ({"auto": True, "pace": "local:8", "scale_lr": "SQRT"}, {}, ("codec",), "sqrt"),
        ({}, {"PACELINE_AUTO": "1", "PACELINE_CODEC": "int8"}, ("pace", "balance"), "auto"),
        ({"scale_lr": "2"}, {"PACELINE_AUTO": "0"}, (), 2.0),
    ],
)
def test_short_flag_yields_to_own_flags(flags: dict, variables: dict, measured: tuple, scale_lr: object) -> None:
    settings = resolve_options(flags, variables, accepts_auto=True)
    assert (settings.auto, settings.to_job("train").scale_lr) == (measured, scale_lr)


def test_resumed_run_keeps_choice_despite_variables() -> None:
    Path("config.toml").write_text('pace = "overlap:7"\ncodec = "int8"\n')
    variables = {"PACELINE_PACE": "auto", "PACELINE_CODEC": "auto"}
    job = resolve_options({}, variables, "config.toml", accepts_auto=True).to_job("train")
    assert (str(job.pace), job.codec) == ("overlap:7", "int8")


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("slurm", "export PACELINE_PACE=auto\nexport PACELINE_CODEC=auto\n"),
        ("k8s --image train:1 --kind rayjob", "--pace=auto --codec=auto"),
    ],
)
def test_exported_job_keeps_auto(target: str, expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("train.py").write_text("import paceline")
    assert run_command_line(f"export {target} --pace auto --codec auto train.py".split()) == 0
    assert expected in capsys.readouterr().out


def test_exported_job_spells_out_short_flag(capsys: pytest.CaptureFixture[str]) -> None:
    Path("train.py").write_text("import paceline")
    assert run_command_line(["export", "slurm", "--auto", "train.py"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert {f"export PACELINE_{name}=auto" for name in ("PACE", "CODEC", "SCALE_LR")} <= {*lines}


@pytest.mark.parametrize(
    ("options", "auto", "choice"),
    [
        ({"hosts": "localhost", "port": 29500}, "pace codec", "sync --codec int4: the run measures"),
        ({"hosts": "localhost", "port": 29500, "codec": "bf16"}, "pace", "sync --codec bf16: the run measures"),
        ({"hosts": "localhost", "port": 29500, "pace": "async"}, "codec", "async --codec int8: not measured"),
        ({"hosts": "localhost,b", "workers": 2}, "pace codec", "sync --codec int4: the run measures"),
        ({"hosts": "localhost"}, "pace codec", "sync --codec none: all workers are on one machine"),
        (
            {"hosts": "localhost,b", "workers": 2, "pace": "overlap:8"},
            "codec",
            "overlap:8 --codec int8: the run measures",
        ),
    ],
)
def test_run_that_can_choose_later_has_no_trial(options: dict, auto: str, choice: str) -> None:
    lines: list[str] = []
    job = Job("train", **{"engine": "ssh", "workers": 1} | options)
    resolve_auto_pace(job, auto.split(), lambda *_: pytest.fail("a trial has run"), lines.append)
    assert lines[-1].startswith(f"auto  --pace {choice}")


@pytest.mark.parametrize(
    ("saved", "flags", "expected"),
    [
        ("pace,codec", {}, ["pace", "codec"]),
        ("pace,codec", {"pace": "overlap:4:1"}, ["codec"]),
        ("codec", {"codec": "int8"}, []),
        ("", {"auto": True}, ["pace", "codec", "balance"]),
        ("pace,codec,balance", {"pace": "sync"}, ["codec"]),
    ],
)
def test_resume_keeps_choosing_what_user_has_not_set(saved: str, flags: dict, expected: list[str]) -> None:
    text = f'hosts = "localhost,b"\npace = "overlap:4:1"\ncodec = "int8"\nkeep_choosing = "{saved}"\n'
    Path("config.toml").write_text(text)
    settings = resolve_options(flags, {}, "config.toml", accepts_auto=True)
    assert keep_choosing(settings.to_job("train"), settings).auto_options == expected
