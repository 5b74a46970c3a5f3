"""Claims about copies of a run between the nodes of a torchrun job. Nodes are folders, with links over loopback."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from queue import SimpleQueue

import msgspec
import pytest

from paceline import config_file
from paceline.cli.commands.resume import checkpoint_of_variable
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.errors import ConfigError, HostError, UsageError
from paceline.events import RunInfo, Summary
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.report.run_directories import list_runs
from paceline.run_lock import locked
from paceline.starters.copies import received_run, run_transfer
from paceline.starters.copies.received_run import Place, RunContents
from paceline.starters.copies.run_transfer import FilePiece, Has, Next, NodeLost, RunLink, WhichRuns
from paceline.starters.copies.saved_runs import SavedRun
from paceline.starters.torchrun import torchrun_replication
from paceline.starters.torchrun.torchrun_node import Node, run_directory
from paceline.starters.torchrun.torchrun_replication import Copier, OtherNodes, fetch_newest, pause_after

KEY = JobKey(bytes(range(32)))
NAME, LATER = "20260131-0900-train-sync", "20260131-0901-train-sync"
WAIT_S = 30.0


@pytest.fixture
def places(tmp_path: Path) -> list[Place]:
    """By rank. The script has another path on each node."""
    return [Place(tmp_path / node / "runs", tmp_path / node / "train.py") for node in "abc"]


@contextmanager
def job(*others: Place) -> Iterator[OtherNodes]:
    with closing(OtherNodes("job", "127.0.0.1", 0, KEY, len(others))) as nodes:
        for rank, place in enumerate(others, 1):
            Node(rank, nodes.address, KEY, place)
        assert nodes.await_all(WAIT_S) == 0
        yield nodes


def run(place: Place, *steps: int, name: str = NAME, run_id: str = "one", more: str = "") -> Path:
    directory = place.directory / name
    (directory / "logs").mkdir(parents=True)
    info = RunInfo(run=name, status="running", argv=[], seed=0, pace="sync", workers=2, servers=0)
    (directory / "run.json").write_bytes(msgspec.json.encode(info))
    (directory / "config.toml").write_text(f"script = {json.dumps(str(place.script))}\n{more}")
    (directory / "id").write_text(run_id)
    (directory / "metrics.jsonl").write_text(f"up to {steps}\n")
    (directory / "logs" / "worker-0.log").touch()
    for step in steps:
        save(directory, step)
    return directory


def save(directory: Path, step: int) -> None:
    Checkpoints(directory, keep=9).write(step, {"model": {}}, {"state": {"step": step}})


def finish(directory: Path, steps: int) -> None:
    numbers = {"samples": 0, "seconds": 0, "samples_per_s": 0, "loss": None, "waiting": 0, "bytes_sent": 0}
    summary = {"run": "", "status": "done", "pace": "sync", "workers": 2, "servers": 0, "steps": steps} | numbers
    (directory / "summary.json").write_bytes(msgspec.json.encode(msgspec.convert(summary, Summary)))
    Checkpoints(directory).clear()


def damage(directory: Path) -> None:
    state = Checkpoints(directory).paths()[-1] / "state.json"
    state.write_text(state.read_text().replace("step", "stop"))


def saved(directory: Path) -> list[int]:
    return [Checkpoints(directory).load(path).step for path in Checkpoints(directory).paths()]


def fetched(places: list[Place]) -> Path | SavedRun | None:
    with job(*places[1:]) as nodes:
        return fetch_newest(nodes, places[0], lambda: None)


def copy(directory: Path, *others: Place) -> list[str]:
    """Copies as a run does that ends at once. Returns what the user is told."""
    said: list[str] = []
    with job(*others) as nodes:
        Copier(nodes, directory, said.append, is_new=False).close()
    return said


def test_the_highest_step_of_the_newest_run_is_fetched_with_its_files(places: list[Place]) -> None:
    run(places[0], 99, name="20260130-0900-train-sync", run_id="older")
    run(places[1], 10)
    source = run(places[2], 10, 20, more='interface = "10.0.0.3"\nseed = 7\n')
    large = bytes(range(256)) * (run_transfer.PIECE_BYTES // 256 + 1)
    (source / "sums").write_bytes(large)
    (source / "best.pt").touch()
    directory = places[0].directory / NAME
    assert fetched(places) == directory
    assert directory.stat().st_mode & 0o077 == 0
    loaded = checkpoint_of_variable({"PACELINE_RESUME": "last"}, places[0].script, places[0].directory)
    assert loaded is not None
    assert loaded.documents == {"state": {"step": 20}}
    assert (directory / "sums").read_bytes() == large
    assert config_file.load(directory / "config.toml") == {"script": str(places[0].script), "seed": 7}
    names = {"checkpoints", "config.toml", "id", "logs", "metrics.jsonl", "run.json", "sums"}
    assert {path.name for path in directory.iterdir()} == names


def test_nothing_is_fetched_if_no_node_has_more(places: list[Place]) -> None:
    assert fetched(places) is None
    run(places[0], 20)
    run(places[1], 20)
    run(Place(places[2].directory, Path("other.py")), 30, name=LATER, run_id="of another script")
    assert fetched(places) is None


def test_a_run_that_another_node_has_finished_is_not_continued(places: list[Place]) -> None:
    run(places[0], 20)
    finish(run(places[1], 20), 20)
    assert isinstance(fetched(places), SavedRun)


def test_damaged_checkpoints_are_skipped(places: list[Place], capsys: pytest.CaptureFixture[str]) -> None:
    damage(run(places[0], 5, 20))
    damage(run(places[1], 10, 30))
    run(places[2], 20)
    assert fetched(places) == places[0].directory / NAME
    assert saved(places[0].directory / NAME) == [5, 20]
    assert (places[0].directory / NAME / "metrics.jsonl").read_text() == "up to (20,)\n"
    assert "step-00000030 on the node of rank 1 is skipped" in capsys.readouterr().err


def test_without_an_intact_checkpoint_no_new_run_begins(places: list[Place]) -> None:
    damage(run(places[1], 10))
    with pytest.raises(ConfigError, match="no node has an intact checkpoint"):
        fetched(places)
    assert list_runs(places[0].directory) == []


@pytest.mark.parametrize("rank", [0, 1])
def test_a_run_that_still_trains_is_neither_fetched_nor_overwritten(places: list[Place], rank: int) -> None:
    directories = [run(places[0], 10), run(places[1], 20)]
    with locked(directories[rank]), pytest.raises(UsageError, match="is still running"):
        fetched(places)
    assert saved(directories[0]) == [10]


def test_a_node_that_does_not_connect_is_warned_of(
    places: list[Place], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(torchrun_replication, "CONNECT_S", 0.0)
    with closing(OtherNodes("job", "127.0.0.1", 0, KEY, 1)) as nodes:
        with pytest.raises(HostError, match="job key"):
            connect(run_transfer.link_settings(1, "job", JobKey(bytes(range(1, 33))), print), address(nodes))
        assert fetch_newest(nodes, places[0], lambda: None) is None
    assert "1 of the other nodes did not say" in capsys.readouterr().err


def address(nodes: OtherNodes) -> tuple[str, int]:
    return nodes.address.host, nodes.address.port


@pytest.mark.parametrize("piece", [None, b"too long for the file"])
def test_half_a_copy_changes_nothing(places: list[Place], piece: bytes | None) -> None:
    """The sender is lost in the second file, or sends more than it has announced."""
    directory, links = run(places[0], 10), SimpleQueue[RunLink]()
    contents = RunContents("one", NAME, 0, "step-00000020", {"run.json": 2, "config.toml": 2})
    with closing(OtherNodes("job", "127.0.0.1", 0, KEY, 1)) as nodes:
        connect(run_transfer.link_settings(1, "job", KEY, links.put), address(nodes))
        assert nodes.await_all(WAIT_S) == 0
        sender = links.get()
        sender.send(FilePiece(), b"{}")

        def second_piece() -> None:
            sender.send(FilePiece(), piece) if piece else sender.link.end("killed")

        with pytest.raises(NodeLost):
            run_transfer.receive_run(nodes.connected()[0], contents, places[0], progress=second_piece)
    assert [path.name for path in (directory / "checkpoints").iterdir()] == ["step-00000010"]
    assert [one.status for one in list_runs(places[0].directory)] == ["running"]


def test_a_node_that_does_not_answer_is_given_up() -> None:
    with closing(OtherNodes("job", "127.0.0.1", 0, KEY, 1)) as nodes:
        connect(run_transfer.link_settings(1, "job", KEY, lambda link: None), address(nodes))
        assert nodes.await_all(WAIT_S) == 0
        (link,) = nodes.connected()
        link.send(WhichRuns())
        with pytest.raises(NodeLost, match="no answer"):
            link.receive(Has, 0.0)
        with pytest.raises(NodeLost):
            link.send(Next())


@pytest.mark.parametrize(
    "name", ["../x", "/tmp/x", "logs/../../x.log", "checkpoints/step-00000001/..", "checkpoints/step-00000002/a", "id"]
)
def test_files_that_no_run_has_are_refused(places: list[Place], name: str) -> None:
    contents = RunContents("one", NAME, 0, "step-00000001", {"run.json": 0, "config.toml": 0, name: 0})
    with pytest.raises(ConfigError, match="which no run has"):
        received_run.store(contents, lambda size_bytes: [], places[0])
    assert not places[0].directory.exists()


@pytest.mark.parametrize(
    "wrong", [{"name": ".."}, {"name": "a/b"}, {"name": ""}, {"checkpoint": "step-00000001/.."}, {"files": {"a": -1}}]
)
def test_wrong_names_and_sizes_are_not_decoded(wrong: dict[str, object]) -> None:
    good = msgspec.to_builtins(RunContents("one", NAME, 0, "step-00000001", {}))
    msgspec.convert(good, RunContents)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(good | wrong, RunContents)


def test_a_copy_that_is_larger_than_the_disk_is_refused(places: list[Place]) -> None:
    contents = RunContents("one", NAME, 0, "step-00000001", {"run.json": 2**61, "config.toml": 0})
    with pytest.raises(HostError, match=r"needs [\d,.]+ MB"):
        received_run.store(contents, lambda size_bytes: [], places[0])


def test_only_the_second_node_gets_copies_while_the_run_trains(places: list[Place]) -> None:
    directory, said = run(places[0], 10), SimpleQueue[str]()
    with job(*places[1:]) as nodes:
        copier = Copier(nodes, directory, said.put, is_new=True)
        assert said.get(timeout=WAIT_S) == "the node of rank 1 has a copy of step 10"
        save(directory, 20)
        copier.close()
    assert saved(places[1].directory / NAME) == [10, 20]
    assert [one.status for one in list_runs(places[1].directory)] == ["copy"]
    assert not places[2].directory.exists()


@pytest.mark.parametrize(("more", "kept"), [("", [3, 10]), ("keep = 3\n", [2, 3, 10])])
def test_a_copy_keeps_as_many_checkpoints_as_its_run(places: list[Place], more: str, kept: list[int]) -> None:
    earlier = run(places[1], 1, 2, 3)
    copy(run(places[0], 10, more=more), places[1])
    assert saved(earlier) == kept


def test_the_copy_of_a_run_that_is_done_has_no_checkpoints(places: list[Place]) -> None:
    earlier, directory = run(places[1], 10), run(places[0], 10)
    finish(directory, 24)
    copy(directory, places[1])
    assert ([one.status for one in list_runs(places[1].directory)], saved(earlier)) == (["done"], [])


def test_another_run_of_the_same_name_is_not_overwritten(places: list[Place]) -> None:
    other, directory = run(places[1], 5, run_id="other"), run(places[0], 10)
    copy(directory, places[1])
    save(directory, 20)
    copy(directory, places[1])
    assert (saved(other), saved(places[1].directory / f"{NAME}-2")) == ([5], [10, 20])


def test_nothing_is_copied_to_a_node_that_has_the_same_folder(places: list[Place]) -> None:
    directory = run(places[0], 10)
    assert copy(directory, Place(places[0].directory, places[1].script)) == []
    assert [(one.name, one.status) for one in list_runs(places[0].directory)] == [(NAME, "running")]


def test_a_copy_that_fails_is_a_warning(places: list[Place], capsys: pytest.CaptureFixture[str]) -> None:
    directory = run(places[0], 10)
    places[1].directory.parent.touch()
    assert copy(directory, places[1]) == []
    told = capsys.readouterr().err
    assert told.count("warning: the newest checkpoint is only on this node") == 1
    assert "PACELINE_RUN_DIR" in told


@pytest.mark.parametrize("copy_s", [0.0, 0.1, 4.0, 600.0])
def test_copies_take_a_twentieth_of_the_time_at_most(copy_s: float) -> None:
    assert copy_s / (copy_s + pause_after(copy_s, 0.25)) <= 0.05 + 1e-12


def test_a_node_keeps_copies_where_it_would_look_as_rank_0(tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text('run_dir = "c"\n')
    config = {"PACELINE_CONFIG": str(tmp_path / "job.toml")}
    assert run_directory({"run_dir": "a"}, config | {"PACELINE_RUN_DIR": "b"}) == Path("a")
    assert run_directory({}, config | {"PACELINE_RUN_DIR": "b"}) == Path("b")
    assert run_directory({}, config) == Path("c")
    assert run_directory({}, {"PACELINE_CONFIG": str(tmp_path / "missing.toml")}) == Path("runs")


def test_a_run_with_other_arguments_is_not_fetched(places: list[Place]) -> None:
    run(places[0], 50, name=LATER, run_id="other", more='args = ["5"]\n')
    run(places[1], 10, more='args = ["1"]\n')
    run(places[2], 60, name=LATER, run_id="other", more='args = ["5"]\n')
    with job(*places[1:]) as nodes:
        assert fetch_newest(nodes, places[0], lambda: None, ("1",)) == places[0].directory / NAME
