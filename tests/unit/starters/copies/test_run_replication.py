"""Claims about copies of a run on other machines. The machines are folders, with links over loopback."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from queue import SimpleQueue

import msgspec
import pytest

from paceline.cli.commands.resume import resume_checkpoint_from_env
from paceline.config import config_file
from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.core.checkpoint.safetensors import RawTensor
from paceline.core.launcher.run_files import replace_file_atomically
from paceline.core.variables.variable_files import SnapshotHeader, read_snapshot, snapshot_path, write_snapshot
from paceline.errors import ConfigError, HostError, UsageError
from paceline.events import RunInfo, Summary
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.report.run_directories import list_runs
from paceline.run_lock import lock_run_directory
from paceline.starters.copies import received_run, run_transfer
from paceline.starters.copies.job_identity import identify_settings
from paceline.starters.copies.model_chunks import MODEL_FILE, ReusedModelChunk, StoredModel
from paceline.starters.copies.received_run import LocalRunPaths, RunCopyStarted
from paceline.starters.copies.run_replication import (
    FRAGMENT_BYTES,
    CheckpointCopyFinished,
    CheckpointCopyStarted,
    ReplicaReceiver,
    ReplicatedFileChunk,
    ReplicationMessage,
    RunFileSender,
    TransferThrottle,
    stored_row_files,
)
from paceline.starters.copies.run_transfer import (
    FetchRun,
    GetLatestRun,
    LatestRunResponse,
    NodeLostError,
    RunTransferLink,
)
from paceline.starters.copies.saved_runs import SavedRunDescription
from paceline.starters.torchrun import torchrun_replication
from paceline.starters.torchrun.torchrun_node import ReplicaNode, local_runs_directory
from paceline.starters.torchrun.torchrun_replication import (
    CheckpointReplicator,
    ReplicaNodeLinks,
    fetch_latest_run_from_nodes,
)

KEY = JobKey(bytes(range(32)))
NAME, LATER = "20260131-0900-train-sync", "20260131-0901-train-sync"
WAIT_S = 30.0
TRACKER_FILES = ("wandb.id", "mlflow.id", "events.out.tfevents.1.node.2.0")
COPIED_FILES = (*TRACKER_FILES, "run.json", "config.toml", "metrics.jsonl", "events.jsonl", "logs/party-0.log")


# --- the files, and their messages ---


def checkpoint_messages(directory: Path, step: int) -> list[ReplicationMessage]:
    """Returns the messages that bring a checkpoint."""
    directory.mkdir(exist_ok=True)
    path = CheckpointStore(directory).write(step, {}, {"state": {"step": step}})
    files = {file.name: file.read_bytes() for file in path.iterdir()} | {"passes": b"until %d" % step}
    pieces = [ReplicatedFileChunk(name, 0, data, is_checkpoint_file=True) for name, data in files.items()]
    return [CheckpointCopyStarted(sum(map(len, files.values()))), *pieces, CheckpointCopyFinished(step, 10 * step)]


def receive(directory: Path, messages: list[ReplicationMessage], saved: list[int]) -> None:
    (directory / "copy").mkdir(exist_ok=True)
    receiver = ReplicaReceiver(directory / "copy", directory / "incoming", saved.append)
    for message in messages:
        receiver.handle_message(message)


def test_checkpoint_replaces_those_of_stepped_down_partition(tmp_path: Path) -> None:
    saved = list[int]()
    receive(tmp_path, checkpoint_messages(tmp_path / "a", 9) + checkpoint_messages(tmp_path / "b", 5), saved)
    assert [path.name for path in CheckpointStore(tmp_path / "copy").list_checkpoint_paths()] == ["step-00000005"]
    assert ((tmp_path / "copy" / "passes").read_text(), saved) == ("until 5", [90, 50])


def test_incomplete_copy_keeps_older_one(tmp_path: Path) -> None:
    saved = list[int]()
    receive(tmp_path, checkpoint_messages(tmp_path / "a", 1), saved)
    newer = checkpoint_messages(tmp_path / "a", 2)
    for count in range(len(newer)):
        receive(tmp_path, newer[:count], saved)
    for lacking in (1, 2):
        with pytest.raises(ConfigError):
            receive(tmp_path, newer[:lacking] + newer[lacking + 1 :], saved)
    assert CheckpointStore(tmp_path / "copy").load().step == 1
    assert ((tmp_path / "copy" / "passes").read_text(), saved) == ("until 1", [10])


@pytest.mark.parametrize("rewound", [b"", b"1\n", b"1\ntwo\nthree\n"])
def test_copy_follows_metrics_that_restart_has_replaced(tmp_path: Path, rewound: bytes) -> None:
    messages, path = list[ReplicationMessage](), tmp_path / "metrics.jsonl"
    sender = RunFileSender(tmp_path, messages.append)
    for content in (b"1\n2\n3\n", rewound):
        replace_file_atomically(path, [content])
        sender.send_run_files(with_summary=False)
    with path.open("ab") as file:
        file.write(b"next\n")
    sender.send_run_files(with_summary=False)
    receive(tmp_path, messages, [])
    assert (tmp_path / "copy" / "metrics.jsonl").read_bytes() == rewound + b"next\n"


def save_with_rows(checkpoints: CheckpointStore, step: int) -> Path:
    """Writes a checkpoint with the files of rows of the one before, and a new one."""
    reused = [name for name in checkpoints.reusable_files() if name.startswith("rows-")]
    rows = {f"rows-{step}": {"0": RawTensor("uint8", (1000,), bytes([step]) * 1000)}}
    return checkpoints.write(step, rows, {"state": {"step": step}}, reused=reused)


def messages_for_second_checkpoint(directory: Path) -> tuple[Path, list[ReplicationMessage]]:
    """Copies a first checkpoint. Returns a second one, and its messages for that receiver."""
    checkpoints, messages = CheckpointStore(directory), list[ReplicationMessage]()
    sender = RunFileSender(directory, messages.append)
    sender.send_checkpoint_files(save_with_rows(checkpoints, 1))
    receive(directory, [*messages, CheckpointCopyFinished(1, 0)], [])
    messages.clear()
    sender.send_checkpoint_files(second := save_with_rows(checkpoints, 2), stored_row_files(directory / "copy"))
    return second, [*messages, CheckpointCopyFinished(2, 0)]


def test_row_files_that_receiver_has_are_not_sent(tmp_path: Path) -> None:
    second, messages = messages_for_second_checkpoint(tmp_path)
    names = {message.name for message in messages if isinstance(message, ReplicatedFileChunk)}
    assert names == {"rows-2.safetensors", "state.json", "manifest.json"}
    receive(tmp_path, messages, [])
    assert file_contents(CheckpointStore(tmp_path / "copy").load().path) == file_contents(second)


def test_copy_is_refused_if_reused_file_is_gone(tmp_path: Path) -> None:
    _, messages = messages_for_second_checkpoint(tmp_path)
    CheckpointStore(tmp_path / "copy").clear()
    with pytest.raises(ConfigError, match="no longer has 'rows-1"):
        receive(tmp_path, messages, [])


def test_chunk_cannot_change_reused_file(tmp_path: Path) -> None:
    _, messages = messages_for_second_checkpoint(tmp_path)
    with pytest.raises(InvalidMessageError):
        receive(tmp_path, [messages[0], ReplicatedFileChunk("rows-1.safetensors", 0, b"x", True)], [])
    assert CheckpointStore(tmp_path / "copy").load().step == 1


def save_with_frozen_base(directory: Path, step: int) -> Path:
    """Writes a checkpoint whose adapter grows with the step, so that the base moves in the file."""
    contents = {"adapter": random.randbytes(1000 * step), "base": random.Random(0).randbytes(3 * FRAGMENT_BYTES + 5)}
    contents["buffer"] = random.randbytes(8)
    model = {name: RawTensor("uint8", (len(data),), data) for name, data in contents.items()}
    return CheckpointStore(directory).write(step, {"model": model}, {"state": {"step": step}})


def messages_with_frozen_base(directory: Path, step: int) -> list[ReplicationMessage]:
    messages = list[ReplicationMessage]()
    sender = RunFileSender(directory, messages.append, lambda timeout_s: StoredModel().list_chunks(directory / "copy"))
    sender.send_checkpoint_files(save_with_frozen_base(directory, step))
    return [*messages, CheckpointCopyFinished(step, 0)]


def flip_byte_of_model(directory: Path, offset: int) -> None:
    path = CheckpointStore(directory).list_checkpoint_paths()[-1] / MODEL_FILE
    data = bytearray(path.read_bytes())
    data[offset] ^= 0xFF
    path.write_bytes(data)


@pytest.mark.parametrize(("damaged_offset", "num_resent_chunks"), [(None, 0), (5000, 1), (8, 3)])
def test_frozen_base_is_sent_again_only_where_damaged(
    tmp_path: Path, damaged_offset: int | None, num_resent_chunks: int
) -> None:
    receive(tmp_path, messages_with_frozen_base(tmp_path, 1), [])
    if damaged_offset is not None:
        flip_byte_of_model(tmp_path / "copy", damaged_offset)
    messages = messages_with_frozen_base(tmp_path, 2)
    assert len(msgspec.msgpack.encode(messages)) < num_resent_chunks * FRAGMENT_BYTES + 10_000
    receive(tmp_path, messages, [])
    copied, original = (CheckpointStore(directory).load().path for directory in (tmp_path / "copy", tmp_path))
    assert file_contents(copied) == file_contents(original)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_copy_is_refused_if_listed_model_has_changed(tmp_path: Path, is_deleted: bool) -> None:
    receive(tmp_path, messages_with_frozen_base(tmp_path, 1), [])
    messages = messages_with_frozen_base(tmp_path, 2)
    CheckpointStore(tmp_path / "copy").clear() if is_deleted else flip_byte_of_model(tmp_path / "copy", 5000)
    with pytest.raises(ConfigError, match="SHA-256 differs"):
        receive(tmp_path, messages, [])


def test_resent_file_replaces_old_lines(tmp_path: Path) -> None:
    receive(tmp_path, [ReplicatedFileChunk("metrics.jsonl", 0, b"1\n2\n3\n")], [])
    receive(
        tmp_path, [ReplicatedFileChunk("metrics.jsonl", 0, b"1\n"), ReplicatedFileChunk("metrics.jsonl", 2, b"4\n")], []
    )
    assert (tmp_path / "copy" / "metrics.jsonl").read_text() == "1\n4\n"


@pytest.mark.parametrize(
    "messages",
    [
        [ReplicatedFileChunk("../train.py", 0, b"x")],
        [ReplicatedFileChunk("logs/../../worker-0.log", 0, b"x")],
        [ReplicatedFileChunk("/x.log", 0, b"x")],
        [ReplicatedFileChunk("id", 0, b"x")],
        [CheckpointCopyStarted(1), ReusedModelChunk(0, 0, 2)],
        [ReplicatedFileChunk("checkpoints/step-00000002/a", 0, b"x")],
        [ReplicatedFileChunk("events.out.tfevents./../../x", 0, b"x")],
        [CheckpointCopyStarted(1), ReplicatedFileChunk("..", 0, b"x", is_checkpoint_file=True)],
        [ReplicatedFileChunk("hands/0/order.json", 0, b"x")],
        [ReplicatedFileChunk("metrics.jsonl", 2**40, b"x")],
        [ReplicatedFileChunk("state.json", 0, b"x", is_checkpoint_file=True)],
        [CheckpointCopyStarted(1), ReplicatedFileChunk("../state.json", 0, b"x", is_checkpoint_file=True)],
        [CheckpointCopyStarted(1), ReplicatedFileChunk("state.json", 0, b"xx", is_checkpoint_file=True)],
    ],
)
def test_wrong_names_and_sizes_are_refused(tmp_path: Path, messages: list[ReplicationMessage]) -> None:
    with pytest.raises(InvalidMessageError):
        receive(tmp_path, messages, [])
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_checkpoint_leaves_half_of_disk_free(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="more than half"):
        receive(tmp_path, [CheckpointCopyStarted(2**60)], [])


def test_run_files_are_copied_and_each_line_is_sent_once(tmp_path: Path) -> None:
    source, sent = tmp_path / "source", list[ReplicationMessage]()
    (source / "logs").mkdir(parents=True)
    for name in (*COPIED_FILES, "best.pt", "summary.json"):
        (source / name).write_text(name)
    sender = RunFileSender(source, sent.append)
    sender.send_run_files(with_summary=False)
    receive(tmp_path, sent, [])
    assert file_contents(tmp_path / "copy") == {name: name.encode() for name in COPIED_FILES}
    sent.clear()
    (source / "metrics.jsonl").write_text("metrics.jsonl and more")
    sender.send_run_files(with_summary=True)
    assert sent == [
        ReplicatedFileChunk("metrics.jsonl", len("metrics.jsonl"), b" and more"),
        ReplicatedFileChunk("summary.json", 0, b"summary.json"),
    ]


def file_contents(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


# --- whole runs between the nodes of a torchrun job ---


@pytest.fixture
def places(tmp_path: Path) -> list[LocalRunPaths]:
    """By rank. The script has another path on each node."""
    return [LocalRunPaths(tmp_path / node / "runs", tmp_path / node / "train.py") for node in "abc"]


@contextmanager
def job(*others: LocalRunPaths) -> Iterator[ReplicaNodeLinks]:
    with closing(ReplicaNodeLinks("job", "127.0.0.1", 0, KEY, len(others))) as nodes:
        for rank, place in enumerate(others, 1):
            ReplicaNode(rank, nodes.address, KEY, place)
        assert nodes.wait_until_connected(WAIT_S) == 0
        yield nodes


def run(place: LocalRunPaths, *steps: int, name: str = NAME, run_id: str = "one", more: str = "") -> Path:
    directory = place.runs_directory / name
    (directory / "logs").mkdir(parents=True)
    info = RunInfo(run=name, status="running", argv=[], seed=0, pace="sync", workers=2, servers=0)
    (directory / "run.json").write_bytes(msgspec.json.encode(info))
    (directory / "config.toml").write_text(f"script = {json.dumps(str(place.script_path))}\n{more}")
    (directory / "id").write_text(run_id)
    (directory / "metrics.jsonl").write_text(f"up to {steps}\n")
    (directory / "logs" / "worker-0.log").touch()
    for step in steps:
        save(directory, step)
    return directory


def save(directory: Path, step: int) -> None:
    CheckpointStore(directory, keep=9).write(step, {"model": {}}, {"state": {"step": step}})


def finish(directory: Path, steps: int) -> None:
    numbers = {"samples": 0, "seconds": 0, "samples_per_s": 0, "loss": None, "waiting": 0, "bytes_sent": 0}
    summary = {"run": "", "status": "done", "pace": "sync", "workers": 2, "servers": 0, "steps": steps} | numbers
    (directory / "summary.json").write_bytes(msgspec.json.encode(msgspec.convert(summary, Summary)))
    CheckpointStore(directory).clear()


def damage(directory: Path) -> None:
    state = CheckpointStore(directory).list_checkpoint_paths()[-1] / "state.json"
    state.write_text(state.read_text().replace("step", "stop"))


def saved_steps(directory: Path) -> list[int]:
    return [CheckpointStore(directory).load(path).step for path in CheckpointStore(directory).list_checkpoint_paths()]


def fetch_latest_run(places: list[LocalRunPaths]) -> Path | SavedRunDescription | None:
    with job(*places[1:]) as nodes:
        return fetch_latest_run_from_nodes(nodes, places[0], lambda: None)


def copy(directory: Path, *others: LocalRunPaths) -> list[str]:
    """Copies as a run does that ends at once. Returns what the user is told."""
    notices: list[str] = []
    with job(*others) as nodes:
        CheckpointReplicator(nodes, directory, notices.append, is_new=False).close()
    return notices


def test_highest_step_of_latest_run_is_fetched_with_files(places: list[LocalRunPaths]) -> None:
    run(places[0], 99, name="20260130-0900-train-sync", run_id="older")
    run(places[1], 10)
    source = run(places[2], 10, 20, more='interface = "10.0.0.3"\nseed = 7\n')
    large = bytes(range(256)) * (20 * FRAGMENT_BYTES // 256 + 1)  # more than the link's window and inbox
    (source / "sums").write_bytes(large)
    (source / "best.pt").touch()
    directory = places[0].runs_directory / NAME
    assert fetch_latest_run(places) == directory
    assert directory.stat().st_mode & 0o077 == 0
    loaded = resume_checkpoint_from_env({"PACELINE_RESUME": "last"}, places[0].script_path, places[0].runs_directory)
    assert loaded is not None
    assert loaded.json_documents == {"state": {"step": 20}}
    assert (directory / "sums").read_bytes() == large
    assert config_file.load_config(directory / "config.toml") == {"script": str(places[0].script_path), "seed": 7}
    names = {"checkpoints", "config.toml", "id", "logs", "metrics.jsonl", "run.json", "sums"}
    assert {path.name for path in directory.iterdir()} == names


def test_nothing_is_fetched_if_no_node_is_ahead(places: list[LocalRunPaths]) -> None:
    assert fetch_latest_run(places) is None
    run(places[0], 20)
    run(places[1], 20)
    run(LocalRunPaths(places[2].runs_directory, Path("other.py")), 30, name=LATER, run_id="of another script")
    assert fetch_latest_run(places) is None


def test_run_finished_on_other_node_is_not_resumed(places: list[LocalRunPaths]) -> None:
    run(places[0], 20)
    finish(run(places[1], 20), 20)
    assert isinstance(fetch_latest_run(places), SavedRunDescription)


def test_damaged_checkpoints_are_skipped(places: list[LocalRunPaths], capsys: pytest.CaptureFixture[str]) -> None:
    damage(run(places[0], 5, 20))
    damage(run(places[1], 10, 30))
    run(places[2], 20)
    assert fetch_latest_run(places) == places[0].runs_directory / NAME
    assert saved_steps(places[0].runs_directory / NAME) == [5, 20]
    assert (places[0].runs_directory / NAME / "metrics.jsonl").read_text() == "up to (20,)\n"
    assert "step-00000030 on the node of rank 1 is skipped" in capsys.readouterr().err


def test_no_new_run_starts_without_intact_checkpoint(places: list[LocalRunPaths]) -> None:
    damage(run(places[1], 10))
    with pytest.raises(ConfigError, match="no node has an intact checkpoint"):
        fetch_latest_run(places)
    assert list_runs(places[0].runs_directory) == []


@pytest.mark.parametrize("rank", [0, 1])
def test_active_run_is_neither_fetched_nor_overwritten(places: list[LocalRunPaths], rank: int) -> None:
    directories = [run(places[0], 10), run(places[1], 20)]
    with lock_run_directory(directories[rank]), pytest.raises(UsageError, match="is still running"):
        fetch_latest_run(places)
    assert saved_steps(directories[0]) == [10]


def test_unconnected_node_causes_warning(
    places: list[LocalRunPaths], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(torchrun_replication, "CONNECT_TIMEOUT_S", 0.0)
    with closing(ReplicaNodeLinks("job", "127.0.0.1", 0, KEY, 1)) as nodes:
        with pytest.raises(HostError, match="job key"):
            connect(run_transfer.transfer_link_settings(1, "job", JobKey(bytes(range(1, 33))), print), address(nodes))
        assert fetch_latest_run_from_nodes(nodes, places[0], lambda: None) is None
    assert "1 of the other nodes did not say" in capsys.readouterr().err


def address(nodes: ReplicaNodeLinks) -> tuple[str, int]:
    return nodes.address.host, nodes.address.port


def run_messages(directory: Path, step: int) -> list[ReplicationMessage]:
    messages = list[ReplicationMessage]()
    sender = RunFileSender(directory, messages.append)
    sender.send_checkpoint_files(directory / "checkpoints" / f"step-{step:08d}")
    sender.send_run_files(with_summary=True)
    return [*messages, CheckpointCopyFinished(step, 0)]


@pytest.mark.parametrize(
    "last",
    [None, ReplicatedFileChunk("state.json", 0, b"more than announced", True), ReplicatedFileChunk("../x", 0, b"")],
)
def test_partial_copy_changes_nothing(places: list[LocalRunPaths], last: ReplicatedFileChunk | None) -> None:
    """In place of its last message, the sender is lost, or sends what no run has."""
    directory, links = run(places[0], 10), SimpleQueue[RunTransferLink]()
    before, unsent = file_contents(directory), [*run_messages(run(places[1], 20), 20)[:-1], last]
    with closing(ReplicaNodeLinks("job", "127.0.0.1", 0, KEY, 1)) as nodes:
        connect(run_transfer.transfer_link_settings(1, "job", KEY, links.put), address(nodes))
        assert nodes.wait_until_connected(WAIT_S) == 0
        sender, (link,) = links.get(), nodes.connected_links()

        def send_next() -> None:
            sender.send(message) if (message := unsent.pop(0)) else sender.link.abort("killed")

        send_next()
        with pytest.raises(NodeLostError):
            run_transfer.receive_run(link, RunCopyStarted("one", NAME, 0, 20), places[0], on_progress=send_next)
    assert (unsent, file_contents(directory)) == ([], before)
    assert [path.name for path in (directory / "checkpoints").iterdir()] == ["step-00000010"]


@pytest.mark.parametrize("lacking", ["run.json", "config.toml", "state.json", "manifest.json", None])
def test_copy_without_needed_file_changes_nothing(places: list[LocalRunPaths], lacking: str | None) -> None:
    """None: only the last message is missing, so the checkpoint was never verified."""
    directory, messages = run(places[0], 10), run_messages(run(places[1], 20), 20)
    before = file_contents(directory)
    rest = [message for message in messages if getattr(message, "name", "") != lacking] if lacking else messages[:-1]
    with pytest.raises(ConfigError):
        received_run.store_received_run(RunCopyStarted("one", NAME, 0, 20), rest, places[0])
    assert file_contents(directory) == before


def test_link_works_after_either_side_has_refused_copy(places: list[LocalRunPaths]) -> None:
    directory, source = run(places[0], 10), run(places[1], 20)
    (source / "sums").write_bytes(bytes(30 * FRAGMENT_BYTES))
    with job(places[1]) as nodes:
        (link,) = nodes.connected_links()
        with lock_run_directory(directory), pytest.raises(UsageError, match="is still running"):
            fetch_latest_run_from_nodes(nodes, places[0], lambda: None)
        link.send(FetchRun("step-00000099"))
        with pytest.raises(ConfigError, match="step-00000099 cannot be read"):
            run_transfer.receive_run(link, link.receive(RunCopyStarted), places[0])
        assert fetch_latest_run_from_nodes(nodes, places[0], lambda: None) == directory
    assert saved_steps(directory) == [10, 20]


def test_frozen_base_that_node_has_is_not_fetched(places: list[LocalRunPaths], monkeypatch: pytest.MonkeyPatch) -> None:
    """The first attempt is refused while the sender waits for the list of chunks."""
    directory, source = run(places[0]), run(places[1])
    save_with_frozen_base(directory, 1)
    newest = save_with_frozen_base(source, 2)
    sent, send = list[object](), RunTransferLink.send
    monkeypatch.setattr(RunTransferLink, "send", lambda link, message: (sent.append(message), send(link, message)))
    with job(places[1]) as nodes:
        with lock_run_directory(directory), pytest.raises(UsageError, match="is still running"):
            fetch_latest_run_from_nodes(nodes, places[0], lambda: None)
        assert fetch_latest_run_from_nodes(nodes, places[0], lambda: None) == directory
    assert file_contents(CheckpointStore(directory).load().path) == file_contents(newest)
    assert len(msgspec.msgpack.encode(sent)) < 20_000


def test_frozen_base_outlasts_checkpoint_without_it(
    places: list[LocalRunPaths], monkeypatch: pytest.MonkeyPatch
) -> None:
    source = run(places[0], more="keep = 1")
    sent, send = list[object](), RunTransferLink.send
    monkeypatch.setattr(RunTransferLink, "send", lambda link, message: (sent.append(message), send(link, message)))
    with job(places[1]) as nodes:
        for step, write in enumerate((save_with_frozen_base, save, save, save_with_frozen_base), 1):
            write(source, step)
            run_transfer.send_run(nodes.connected_links()[0], source, f"step-{step:08}")
    assert saved_steps(places[1].runs_directory / NAME) == [4]
    assert len(msgspec.msgpack.encode(sent)) < 4 * FRAGMENT_BYTES


def test_variables_and_tracker_files_survive_copy_and_fetch(places: list[LocalRunPaths]) -> None:
    directory, header = run(places[0], 10), SnapshotHeader(4, 1, 2, 3)
    write_snapshot(snapshot_path(directory, 1), header, b"kept")
    write_snapshot(snapshot_path(run(places[1], 5), 0), header, b"gone")
    for name in (*TRACKER_FILES, "passes"):
        (directory / name).write_text(name)
    copy(directory, places[1])
    fetched = fetch_latest_run([places[2], places[1]])
    assert isinstance(fetched, Path)
    assert [read_snapshot(snapshot_path(fetched, rank)) for rank in (0, 1)] == [None, (header, b"kept")]
    assert snapshot_path(fetched, 1).stat().st_mode & 0o777 == 0o600
    assert all((fetched / name).read_text() == name for name in (*TRACKER_FILES, "passes"))


def test_unresponsive_node_is_abandoned() -> None:
    with closing(ReplicaNodeLinks("job", "127.0.0.1", 0, KEY, 1)) as nodes:
        connect(run_transfer.transfer_link_settings(1, "job", KEY, lambda link: None), address(nodes))
        assert nodes.wait_until_connected(WAIT_S) == 0
        (link,) = nodes.connected_links()
        link.send(GetLatestRun())
        with pytest.raises(NodeLostError, match="no answer"):
            link.receive(LatestRunResponse, 0.0)
        with pytest.raises(NodeLostError):
            link.send(GetLatestRun())


@pytest.mark.parametrize("wrong", [{"name": ".."}, {"name": "a/b"}, {"name": ""}, {"step": -1}])
def test_wrong_run_names_and_steps_are_not_decoded(wrong: dict[str, object]) -> None:
    good = msgspec.to_builtins(RunCopyStarted("one", NAME, 0, 1))
    msgspec.convert(good, RunCopyStarted)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(good | wrong, RunCopyStarted)


def test_path_as_checkpoint_name_is_not_decoded() -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(msgspec.to_builtins(FetchRun("step-00000001/..")), FetchRun)


def test_copy_larger_than_disk_is_refused(places: list[LocalRunPaths]) -> None:
    announced = RunCopyStarted("one", NAME, 0, 1)
    with pytest.raises(HostError, match=r"needs [\d,.]+ MB, more than the free"):
        received_run.store_received_run(announced, [CheckpointCopyStarted(2**61)], places[0], may_fill_disk=True)


def test_only_second_node_gets_copies_during_training(places: list[LocalRunPaths]) -> None:
    directory, notices = run(places[0], 10), SimpleQueue[str]()
    with job(*places[1:]) as nodes:
        copier = CheckpointReplicator(nodes, directory, notices.put, is_new=True)
        assert notices.get(timeout=WAIT_S) == "the node of rank 1 has a copy of step 10"
        save(directory, 20)
        copier.close()
    assert saved_steps(places[1].runs_directory / NAME) == [10, 20]
    assert [listed.status for listed in list_runs(places[1].runs_directory)] == ["copy"]
    assert not places[2].runs_directory.exists()


def test_node_gets_each_row_file_once_and_all_after_losing_them(places: list[LocalRunPaths]) -> None:
    directory, copied = run(places[0]), CheckpointStore(places[1].runs_directory / NAME)
    checkpoints = CheckpointStore(directory)
    with job(places[1]) as nodes:
        (link,) = nodes.connected_links()
        for step in (1, 2):
            run_transfer.send_run(link, directory, save_with_rows(checkpoints, step).name)
        first, second = copied.list_checkpoint_paths()
        assert (first / "rows-1.safetensors").samefile(second / "rows-1.safetensors")
        copied.clear()
        third = save_with_rows(checkpoints, 3)
        with pytest.raises(ConfigError, match="no longer has"):
            run_transfer.send_run(link, directory, third.name)
        run_transfer.send_run(link, directory, third.name)
    assert file_contents(copied.load().path) == file_contents(third)


@pytest.mark.parametrize(("more", "kept"), [("", [3, 10]), ("keep = 3\n", [2, 3, 10])])
def test_copy_keeps_as_many_checkpoints_as_run(places: list[LocalRunPaths], more: str, kept: list[int]) -> None:
    earlier = run(places[1], 1, 2, 3)
    copy(run(places[0], 10, more=more), places[1])
    assert saved_steps(earlier) == kept


def test_copy_of_finished_run_has_no_checkpoints(places: list[LocalRunPaths]) -> None:
    earlier, directory = run(places[1], 10), run(places[0], 10)
    finish(directory, 24)
    copy(directory, places[1])
    assert ([listed.status for listed in list_runs(places[1].runs_directory)], saved_steps(earlier)) == (["done"], [])


def test_other_run_with_same_name_is_not_overwritten(places: list[LocalRunPaths]) -> None:
    other, directory = run(places[1], 5, run_id="other"), run(places[0], 10)
    copy(directory, places[1])
    save(directory, 20)
    copy(directory, places[1])
    assert (saved_steps(other), saved_steps(places[1].runs_directory / f"{NAME}-2")) == ([5], [10, 20])


def test_nothing_is_copied_to_node_with_shared_directory(places: list[LocalRunPaths]) -> None:
    directory = run(places[0], 10)
    assert copy(directory, LocalRunPaths(places[0].runs_directory, places[1].script_path)) == []
    assert [(listed.name, listed.status) for listed in list_runs(places[0].runs_directory)] == [(NAME, "running")]


def test_failed_copy_is_warning(places: list[LocalRunPaths], capsys: pytest.CaptureFixture[str]) -> None:
    directory = run(places[0], 10)
    places[1].runs_directory.parent.touch()
    assert copy(directory, places[1]) == []
    stderr = capsys.readouterr().err
    assert stderr.count("warning: the newest checkpoint is only on this node") == 1
    assert "PACELINE_RUN_DIR" in stderr


@pytest.mark.parametrize("copy_s", [0.0, 0.1, 4.0, 600.0])
def test_copies_take_at_most_five_percent_of_time(copy_s: float) -> None:
    throttle = TransferThrottle(torchrun_replication.COPY_TIME_FRACTION)
    throttle.record_transfer(0.0, copy_s)
    throttle.record_transfer(copy_s, 2 * copy_s)
    assert copy_s <= 0.05 * (throttle.next_transfer_time_s - copy_s) + 1e-9


def test_node_stores_copies_in_rank_0_location(tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text('run_dir = "c"\n')
    config = {"PACELINE_CONFIG": str(tmp_path / "job.toml")}
    assert local_runs_directory({"run_dir": "a"}, config | {"PACELINE_RUN_DIR": "b"}) == Path("a")
    assert local_runs_directory({}, config | {"PACELINE_RUN_DIR": "b"}) == Path("b")
    assert local_runs_directory({}, config) == Path("c")
    assert local_runs_directory({}, {"PACELINE_CONFIG": str(tmp_path / "missing.toml")}) == Path("runs")


def test_run_with_other_arguments_is_not_fetched(places: list[LocalRunPaths]) -> None:
    run(places[0], 50, name=LATER, run_id="other", more='args = ["5"]\n')
    run(places[1], 10, more='args = ["1"]\n')
    run(places[2], 60, name=LATER, run_id="other", more='args = ["5"]\n')
    with job(*places[1:]) as nodes:
        assert (
            fetch_latest_run_from_nodes(nodes, places[0], lambda: None, identify_settings({"args": ["1"]}))
            == places[0].runs_directory / NAME
        )
