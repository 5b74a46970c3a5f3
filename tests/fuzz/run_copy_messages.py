"""The messages that copy a run to another machine, and a node that stores what they bring."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import get_args

import msgspec

from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.core.variables.variable_files import SnapshotHeader, snapshot_path, write_snapshot
from paceline.errors import ConfigError, HostError
from paceline.events import RunInfo
from paceline.network import wire
from paceline.protocol.frame import FrameError
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.protocol.messages import ProcessFailed
from paceline.starters.copies import model_chunks, run_replication, run_transfer
from paceline.starters.copies.job_identity import JobIdentity
from paceline.starters.copies.received_run import LocalRunPaths, RunCopyStarted, store_received_run
from paceline.starters.copies.saved_runs import SavedRunDescription
from tests.fuzz.worker_messages import _conversation, _read

REFUSES = (FrameError, InvalidMessageError, ConfigError, HostError)
_NAME, _CHECKPOINT = "20260131-0900-train-sync", "step-00000001"
_decoder = msgspec.msgpack.Decoder(run_transfer.TransferMessage)


def copy_messages() -> list[run_transfer.TransferMessage]:
    messages: list[run_transfer.TransferMessage] = [RunCopyStarted("one", _NAME, 0, 1)]
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        info = RunInfo(run=_NAME, status="running", argv=[], seed=0, pace="sync", workers=2, servers=0)
        (directory / "run.json").write_bytes(msgspec.json.encode(info))
        (directory / "config.toml").write_text('script = "train.py"\nkeep = 2\n')
        (directory / "metrics.jsonl").write_text("{}\n")
        write_snapshot(snapshot_path(directory, 0), SnapshotHeader(4, 1, 2, 3), b"kept")
        sender = run_replication.RunFileSender(directory, messages.append)
        sender.send_checkpoint_files(CheckpointStore(directory).write(1, {}, {"state": {"step": 1}}))
        sender.send_variable_snapshots()
        sender.send_run_files(with_summary=True)
    return [*messages, run_replication.CheckpointCopyFinished(1, 0)]


OTHER_MESSAGES = [
    run_transfer.GetLatestRun(JobIdentity({"args": "--lr 1", "seed": 0}, {"train.py": "0123"})),
    run_transfer.LatestRunResponse(SavedRunDescription("one", _NAME, 0, None, [_CHECKPOINT])),
    run_transfer.FetchRun(_CHECKPOINT),
    run_transfer.ProbeSharedDirectory(_NAME, ".shared-0123456789abcdef"),
    run_transfer.SharedDirectoryResponse(is_shared=False),
    run_transfer.RunStored(),
    model_chunks.ListModelChunks(),
    model_chunks.ModelChunksListed({"0" * 32: 8}),
    model_chunks.ReusedModelChunk(0, 8, 16),
    run_transfer.TransferRefused(ProcessFailed.from_error(ConfigError("it is damaged"))),
    run_replication.ReplicationFailed("the disk is full"),
    run_replication.RowFilesStored({"rows-000001.safetensors": "0" * 64}),
]


def conversations() -> list[bytes]:
    return [_conversation(*((message, b"") for message in sent)) for sent in (copy_messages(), OTHER_MESSAGES)]


def feed_node(data: bytes) -> None:
    first, *rest = (wire.decode_body(_decoder, saying.message) for saying in _read(data))
    if isinstance(first, RunCopyStarted):
        files = [message for message in rest if isinstance(message, get_args(run_replication.ReplicationMessage))]
        with tempfile.TemporaryDirectory() as name:
            store_received_run(first, files, LocalRunPaths(Path(name) / "runs", Path(name) / "train.py"))
