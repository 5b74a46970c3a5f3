"""Claims about ``--track``: with a tracker made for the test, and with the real ones where they are installed."""

import glob
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from threading import Event
from typing import Any

import msgspec
import pytest

from paceline.config import Job
from paceline.errors import UsageError
from paceline.events import Metric, Notice, Record, Started, Summary
from paceline.report import trackers
from paceline.report.trackers import wrap_callback_with_trackers

TRACKER = """
import json, os
def init(project, name, **rest):
    return Run()
class Run:
    def log(self, values, step):
        if step > 1 and os.path.exists("full"):
            raise OSError("no space left on device")
        with open("sent.jsonl", "a") as file:
            file.write(json.dumps([step, values]) + "\\n")
    def finish(self):
        open("finished", "x").close()
"""


@pytest.fixture(autouse=True)
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A current folder. What the trackers would send to other machines is off."""
    local = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "WANDB_SILENT": "true"}
    local |= {"MLFLOW_TRACKING_URI": f"sqlite:///{tmp_path}/mlflow.db", "MLFLOW_DISABLE_TELEMETRY": "true"}
    local |= {"TRACKIO_DIR": str(tmp_path / "trackio"), "HF_HUB_OFFLINE": "1", "DO_NOT_TRACK": "true"}
    for name, value in local.items():
        monkeypatch.setenv(name, value)
    for name in ("TRACKIO_SPACE_ID", "TRACKIO_SERVER_URL", "WANDB_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run").mkdir()
    return tmp_path


class FakeRun:
    """A run. ``records``: the records that the user's terminal gets."""

    def __init__(self, names: str) -> None:
        self.records: list[Record] = []
        self._watch = wrap_callback_with_trackers(
            Job("train", track=names), self.records.append, ["paceline", "run", "train.py"]
        )
        self._watch(Started("run", []))
        self._steps = 0

    @property
    def warnings(self) -> list[str]:
        return [record.text for record in self.records if isinstance(record, Notice)]

    def step(self) -> None:
        self._steps += 1
        values = {"top-1 (%)": 0.5, "../lr//": 0.5, "broken": None}
        self._watch(Metric(self._steps, 1, self._steps / 10, 2.0, 32, 0.08, 0.01, 0.01, values=values))

    def end(self) -> None:
        end = {"run": "run", "status": "done", "pace": "sync", "workers": 2, "servers": 0, "steps": self._steps}
        end |= {"samples": 64, "seconds": 1.0, "samples_per_s": 64.0, "loss": 1.0, "waiting": 0.1, "bytes_sent": 0}
        self._watch(msgspec.convert({"type": "summary", **end}, Summary))


def run_two_steps(names: str) -> FakeRun:
    """Plays a run of two steps."""
    run = FakeRun(names)
    run.step()
    run.step()
    run.end()
    return run


@pytest.fixture
def fake_tracker(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Installs a tracker that fails from step 2 on while there is a file with the name "full"."""
    path = workdir / "trackio.py"
    path.write_text(TRACKER)
    spec = spec_from_file_location("trackio", path)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    monkeypatch.setitem(sys.modules, "trackio", module)


def read_sent_steps(directory: Path) -> list[Any]:
    return [msgspec.json.decode(line) for line in (directory / "sent.jsonl").read_bytes().splitlines()]


@pytest.mark.usefixtures("fake_tracker")
def test_tracker_receives_every_step(workdir: Path) -> None:
    assert len(run_two_steps("trackio").records) == 4
    values = {"loss": 2.0, "epoch": 1, "top-1 (%)": 0.5, "../lr//": 0.5, "samples_per_s": 320.0}
    assert read_sent_steps(workdir) == [[1, values], [2, values]]
    assert (workdir / "finished").exists()


@pytest.mark.usefixtures("fake_tracker")
@pytest.mark.parametrize("recovers", [True, False])
def test_tracker_retries_failed_steps(workdir: Path, recovers: bool) -> None:
    (workdir / "full").touch()
    run, steps = FakeRun("trackio"), 0
    while not run.warnings:
        run.step()
        steps += 1
    assert run.warnings[0].startswith("warning: trackio fails; it gets this run's metrics as soon as it works again")
    if recovers:
        (workdir / "full").unlink()
    run.end()
    assert [step for step, _ in read_sent_steps(workdir)] == list(range(1, steps + 1 if recovers else 2))
    assert [text.splitlines() for text in run.warnings[1:]] == (
        []
        if recovers
        else [["warning: trackio does not get all metrics of this run", "why:     OSError: no space left on device"]]
    )
    assert (workdir / "finished").exists()


@pytest.mark.usefixtures("fake_tracker")
def test_slow_tracker_is_not_reported_as_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    is_busy, may_return = Event(), Event()

    def log(self: object, values: object, step: int) -> None:
        is_busy.set()
        may_return.wait()

    monkeypatch.setattr(sys.modules["trackio"].Run, "log", log)
    monkeypatch.setattr(trackers, "_MAX_BUFFERED_STEPS", 3)
    run = FakeRun("trackio")
    run.step()
    is_busy.wait()
    for _ in range(4):
        run.step()
    may_return.set()
    run.end()
    assert run.warnings == [
        "warning: trackio does not get all metrics of this run\nwhy:     it is more than 3 steps behind the training"
    ]


def test_missing_tracker_error_gives_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(UsageError) as raised:
        wrap_callback_with_trackers(Job("train", track="wandb"), print, [])
    assert raised.value.fix == "pip install wandb"


@pytest.mark.trackers
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("tensorboard", "run/events.out.tfevents.*"),
        ("wandb", "wandb/offline-run-*/*.wandb"),
        ("mlflow", "mlflow.db"),
        ("trackio", "trackio/train.db"),
    ],
)
def test_real_trackers_write_local_files(name: str, pattern: str) -> None:
    pytest.importorskip(name, reason=f"{name} is not installed (make trackers installs it)")
    assert not run_two_steps(name).warnings
    assert len(glob.glob(pattern)) == 1
