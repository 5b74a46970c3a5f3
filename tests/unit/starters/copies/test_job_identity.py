"""Claims about which differences make two jobs of one script different jobs, for PACELINE_RESUME=last."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest

from paceline.config import Job, config_file
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import job_fingerprint, salt_hashes, take_file_snapshot
from paceline.events import RunInfo
from paceline.starters.copies.job_identity import JobIdentity, identify_job, identify_saved_run

PROGRAM = Script(Path("train.py"), ("--config=configs/a.yaml",))
SCRIPT = 'import model\nFILES = "config.yaml", "results.json", "out/hparams.yaml"\n'


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "1")
    for name in ("model.py", "config.yaml", "configs/a.yaml", "results.json", "out/hparams.yaml"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text("1")
    PROGRAM.path.write_text(SCRIPT)


def save_run(**options: Any) -> JobIdentity:
    directory = Path("run")
    directory.mkdir()
    (directory / "config.toml").write_text(config_file.dump_config(Job("train", **options), "train.py", PROGRAM.args))
    info = RunInfo(run="run", status="running", argv=[], seed=0, pace="sync", workers=2, servers=0)
    info.fingerprint = salt_hashes(job_fingerprint(take_file_snapshot(PROGRAM)))
    (directory / "run.json").write_bytes(msgspec.json.encode(info))
    return identify_saved_run(directory)


def differences(saved: JobIdentity, measured: tuple[str, ...] = (), **options: Any) -> list[str]:
    job = identify_job(Job("train", **options), PROGRAM, take_file_snapshot(PROGRAM), measured)
    assert job is not None
    return job.differences(saved)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"seed": 1}, "--seed (was 0, now 1)"),
        ({"pace": "local:4"}, "--pace (was sync, now local:4)"),
        ({"clip": 1}, "--clip (was none, now 1)"),
        ({"epochs": 3}, "--epochs (was none, now 3)"),
        ({"split_batches": True}, "--split-batches (was False, now True)"),
        ({"init_weights": "a.safetensors"}, "--init-weights (was none, now a.safetensors)"),
    ],
)
def test_option_that_changes_training_is_named(options: dict[str, Any], expected: str) -> None:
    assert differences(save_run(), **options) == [expected]


def test_job_matches_run_saved_with_same_options() -> None:
    options = {"pace": "bounded:2", "clip": 1, "until_loss": 0.1, "seed": 2**62, "init_weights": "a.safetensors"}
    assert differences(save_run(**options), **options) == []


def test_job_may_get_other_machines_and_outputs() -> None:
    assert differences(save_run(), workers=4, servers=1, checkpoint_every=5, run_dir="b", copy_to="s3://a/b") == []


def test_ddp_script_with_other_workers_is_another_job() -> None:
    assert differences(save_run(script_kind="ddp"), script_kind="ddp", workers=4) == ["--workers (was 2, now 4)"]


def test_measured_pace_may_differ() -> None:
    assert differences(save_run(), ("pace",), pace="async") == []


@pytest.mark.parametrize("name", ["train.py", "model.py", "config.yaml", "configs/a.yaml"])
def test_edited_program_is_another_job(name: str) -> None:
    saved = save_run()
    Path(name).write_text(f"{Path(name).read_text()}2")
    assert differences(saved) == [name]
    assert differences(JobIdentity(saved.settings)) == []  # as a run that an earlier version has saved


def test_script_may_rewrite_output_files() -> None:
    saved = save_run()
    for name in ("results.json", "out/hparams.yaml"):
        Path(name).write_text("2")
    assert differences(saved) == []


def test_other_task_of_job_array_is_another_job(monkeypatch: pytest.MonkeyPatch) -> None:
    saved = save_run()
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "2")
    assert differences(saved) == ["SLURM_ARRAY_TASK_ID"]


def test_allow_changes_accepts_any_run() -> None:
    assert identify_job(Job("train", allow_changes=True), PROGRAM, take_file_snapshot(PROGRAM)) is None
