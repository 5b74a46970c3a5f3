"""Claims about which run is gone on with: what is damaged in another one's files is told of, and hinders nobody."""

from __future__ import annotations

import json
import os
import platform
import shutil
from pathlib import Path

import pytest

from paceline.cli.commands.resume import checkpoint_of_variable, directory_of, resume_run
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.errors import ConfigError, UsageError

LAST = {"PACELINE_RESUME": "last"}
DAMAGED = ["pace = ", 'pce = "sync"\n', "workers = 1\n\udcff", "workers = 'many'\n"]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Of three runs of one script, with a checkpoint each, and of a newer one of another script."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    (tmp_path / "other.py").touch()
    for number, script in enumerate(["train.py", "train.py", "train.py", "other.py"], 1):
        directory = tmp_path / "runs" / f"2026013{number}-0900-train-sync"
        directory.mkdir(parents=True)
        (directory / "run.json").write_text("{}")
        (directory / "config.toml").write_text(f"script = {json.dumps(script)}\n")
        Checkpoints(directory).write(number, {"model": {}, "optimizer": {}}, {"state": {"step": number}})
    return tmp_path / "runs"


def damage(directory: Path, number: int, text: str = DAMAGED[0]) -> str:
    name = f"2026013{number}-0900-train-sync"
    (directory / name / "config.toml").write_text(text, errors="surrogateescape")
    return name


def last(directory: Path) -> str | None:
    loaded = checkpoint_of_variable(LAST, Path("train.py"), directory)
    return directory_of(loaded).name if loaded is not None else None


def test_last_is_the_newest_run_of_the_script(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert last(folder) == "20260133-0900-train-sync"
    assert checkpoint_of_variable({}, Path("train.py"), folder) is None
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("text", DAMAGED)
@pytest.mark.parametrize(("damaged", "found"), [((4,), 3), ((3,), 2), ((4, 3, 2), 1), ((1,), 3), ((4, 3, 2, 1), None)])
def test_last_passes_over_runs_that_cannot_be_looked_at(
    folder: Path, text: str, damaged: tuple[int, ...], found: int | None, capsys: pytest.CaptureFixture[str]
) -> None:
    names = [damage(folder, number, text) for number in damaged]
    assert last(folder) == (None if found is None else f"2026013{found}-0900-train-sync")
    told = capsys.readouterr().err.splitlines()
    if found is None:
        assert told.pop() == "note: no run of train.py has a checkpoint, so PACELINE_RESUME=last begins a new one"
    seen = [name for number, name in zip(damaged, names, strict=True) if number > (found or 0)]
    assert [line.partition(" is skipped: ")[0] for line in told] == [f"warning: run {name!r}" for name in seen]
    assert all("config.toml" in line for line in told)


def test_last_begins_anew_where_the_newest_is_done(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    name = "20260133-0900-train-sync"
    info = {"run": name, "status": "done", "argv": [], "seed": 0, "pace": "sync", "workers": 2, "servers": 0}
    (folder / name / "run.json").write_text(json.dumps(info))
    Checkpoints(folder / name).clear()  # as after each run that is done
    assert last(folder) is None
    assert capsys.readouterr().err == f"note: run '{name}' is done, so PACELINE_RESUME=last begins a new one\n"


def test_a_run_that_is_named_is_not_passed_over(folder: Path) -> None:
    name = damage(folder, 3)
    with pytest.raises(ConfigError, match="is not TOML"):
        resume_run([name], {"run_dir": str(folder)})


def test_resume_without_a_name_takes_the_newest_that_can_be_read(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    name = damage(folder, 4)
    assert resume_run([], {"run_dir": str(folder), "dry_run": True}) == 0
    out, err = capsys.readouterr()
    assert err.startswith(f"warning: run {name!r} is skipped: ")
    assert "each: python train.py" in out


def test_where_none_can_be_read_the_newest_ones_fault_is_told(folder: Path) -> None:
    for number in (1, 2, 3, 4):
        damage(folder, number)
    with pytest.raises(ConfigError, match=r"20260134-0900-train-sync/config\.toml is not TOML"):
        resume_run([], {"run_dir": str(folder)})


def test_an_empty_folder_has_no_run(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="no runs in"):
        resume_run([], {"run_dir": str(tmp_path)})


def test_a_run_that_is_done_and_has_no_checkpoint_is_told_so(folder: Path) -> None:
    name = "20260139-0900-train-sync"
    (folder / name).mkdir()
    (folder / name / "config.toml").write_text('script = "train.py"\n')
    info = {"run": name, "status": "done", "argv": [], "seed": 0, "pace": "sync", "workers": 2, "servers": 0}
    (folder / name / "run.json").write_text(json.dumps(info))
    with pytest.raises(UsageError) as caught:
        resume_run([name], {"run_dir": str(folder)}, lambda *_, **__: pytest.fail("it was started"))
    assert caught.value.fix == f"paceline resume {folder}/20260134-0900-train-sync"
    for other in folder.glob("*/checkpoints"):
        shutil.rmtree(other)
    with pytest.raises(UsageError) as caught:
        resume_run([name], {"run_dir": str(folder)}, lambda *_, **__: pytest.fail("it was started"))
    assert caught.value.what == f"run '{name}' is done and has no checkpoint to continue from"
    assert caught.value.fix == f"paceline run --keep-checkpoints 1 --config {folder / name}/config.toml"
    summary = {"type": "summary", **info, "steps": 90, "samples": 1, "seconds": 2.0, "samples_per_s": 1.0, "loss": 0.1}
    (folder / name / "summary.json").write_text(json.dumps(summary | {"waiting": 0.0, "bytes_sent": 0}))
    with pytest.raises(UsageError) as caught:
        resume_run([name], {"run_dir": str(folder)}, lambda *_, **__: pytest.fail("it was started"))
    assert caught.value.fix == f"paceline run --checkpoint-every 90 --config {folder / name}/config.toml"


def test_a_run_without_a_checkpoint_can_be_started_anew(folder: Path) -> None:
    directory = folder / "20260133-0900-train-sync"
    shutil.rmtree(directory / "checkpoints")
    with pytest.raises(ConfigError) as caught:
        resume_run([directory.name], {"run_dir": str(folder)})
    assert caught.value.what == f"there is no checkpoint in {directory}"
    assert "after a minute of training" in caught.value.why
    anew = f"start the run anew: paceline run --config {directory}/config.toml"
    assert caught.value.fix == f"{anew}; or continue an older one: paceline resume {folder}/20260134-0900-train-sync"


def test_a_run_of_a_function_cannot_be_resumed(folder: Path) -> None:
    name = damage(folder, 3, "workers = 2\n")
    with pytest.raises(UsageError, match="cannot be resumed"):
        resume_run([name], {"run_dir": str(folder)})


def test_a_run_is_continued_in_a_restarted_container(folder: Path) -> None:
    """There the new process may have the process ID and the host name of the one that was killed."""
    name = "20260133-0900-train-sync"
    front = {"role": "front", "rank": 0, "pid": os.getpid(), "host": platform.node()}
    info = {"run": name, "status": "running", "argv": [], "seed": 0, "pace": "sync", "workers": 2, "servers": 0}
    (folder / name / "run.json").write_text(json.dumps(info | {"processes": [front]}))
    assert resume_run([name], {"run_dir": str(folder), "dry_run": True}) == 0


def test_from_another_folder_the_one_of_the_script_is_named(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    with pytest.raises(UsageError, match=r"script 'other\.py' .* is not in this folder") as caught:
        resume_run([], {"run_dir": str(folder)})
    assert caught.value.fix.startswith(f"cd {tmp_path} && paceline resume {folder}/")


def test_last_skips_runs_with_other_arguments(folder: Path) -> None:
    (folder / "20260132-0900-train-sync" / "config.toml").write_text('script = "train.py"\nargs = ["--fold", "2"]\n')
    found = [checkpoint_of_variable(LAST, Path("train.py"), folder, args) for args in (("--fold", "2"), (), ("x",))]
    assert [loaded and loaded.step for loaded in found] == [2, 3, None]
