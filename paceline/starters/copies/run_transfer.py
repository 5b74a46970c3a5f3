"""Sends a whole run to another node of a torchrun job, in one pass of the messages of ``run_replication.py``.

    sender:   RunCopyStarted   checkpoint, variables, other files   CheckpointCopyFinished
    receiver:                                                                               RunStored

Before a large model, the sender also sends ListModelChunks, and waits for the answer.

Either side may send TransferRefused instead of its last message; the receiver may also send it earlier. The link can
then be used again. Every wait has a time limit.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Annotated, Any, TypeVar

import msgspec

from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.network.job_key import JobKey
from paceline.network.link import (
    Disconnected,
    Link,
    LinkClosed,
    LinkEndedError,
    LinkEvent,
    LinkSettings,
    PeerConnected,
    PeerMessage,
)
from paceline.network.tls import TlsCredentials
from paceline.protocol.hosts.link_session import InvalidMessageError, LinkLimits, PeerIdentity
from paceline.protocol.messages import ProcessFailed
from paceline.starters.copies.job_identity import JobIdentity
from paceline.starters.copies.model_chunks import ListModelChunks, ModelChunksListed, StoredModel
from paceline.starters.copies.received_run import LocalRunPaths, RunCopyStarted, find_existing_copy, store_received_run
from paceline.starters.copies.run_replication import (
    CheckpointCopyFinished,
    CheckpointCopyStarted,
    ReplicationMessage,
    RunFileSender,
    stored_row_files,
)
from paceline.starters.copies.saved_runs import (
    CheckpointName,
    RunName,
    SavedRunDescription,
    parse_checkpoint_step,
    read_run_id,
)

T = TypeVar("T")

_RESPONSE_TIMEOUT_S = 120.0
_MIN_DISK_BYTES_PER_S = 10e6  # bytes per second; the assumed disk speed of the receiver, for computing time limits
_MAX_QUEUED_MESSAGES = 8  # when the queue is full, the link stops reading, so a slow disk slows the sender down
_LINK_LIMITS = LinkLimits(
    heartbeat_interval_s=2.0, silence_timeout_s=30.0, reconnect_timeout_s=5.0, max_unacked_bytes=8 * 2**20
)


class GetLatestRun(msgspec.Struct, frozen=True, tag=20):
    """The coordinator asks a node for its newest saved run of the script. The node answers with
    ``LatestRunResponse``."""

    job: JobIdentity | None = None  # only runs of this job count; None: all do


class LatestRunResponse(msgspec.Struct, frozen=True, tag=21):
    run: SavedRunDescription | None


class FetchRun(msgspec.Struct, frozen=True, tag=22):
    """The coordinator asks a node for a checkpoint of the run that the node has reported."""

    checkpoint: CheckpointName


class ProbeSharedDirectory(msgspec.Struct, frozen=True, tag=23):
    """The coordinator tests whether a node shares its directory: the node looks for ``marker_file`` in the directory
    of run ``run_name``, and answers with ``SharedDirectoryResponse``.
    """

    run_name: RunName
    marker_file: Annotated[str, msgspec.Meta(pattern=r"\A\.shared-[0-9a-f]{16}\Z")]


class SharedDirectoryResponse(msgspec.Struct, frozen=True, tag=24):
    is_shared: bool


class RunStored(msgspec.Struct, frozen=True, tag=26):
    row_files: dict[str, str] = {}  # the SHA-256 of each file of embedding rows that need not be sent again


class TransferRefused(msgspec.Struct, frozen=True, tag=27):
    failure: ProcessFailed


TransferMessage = (
    GetLatestRun
    | LatestRunResponse
    | FetchRun
    | ProbeSharedDirectory
    | SharedDirectoryResponse
    | RunCopyStarted
    | ReplicationMessage
    | RunStored
    | TransferRefused
)


class NodeLostError(HostError):
    """The link to another node has ended."""


class RunTransferLink:
    """A connection that copies a run's files between nodes. Not thread-safe. All methods may raise NodeLostError."""

    def __init__(self, link: Link) -> None:
        self.link = link
        # The embedding row files that the peer has, from its last ``RunStored``.
        self.stored_row_files = dict[str, str]()
        self.stored_model = StoredModel()
        self._inbox = SimpleQueue[PeerMessage | LinkClosed]()
        self._free_inbox_slots = threading.Semaphore(_MAX_QUEUED_MESSAGES)

    def queue_event(self, event: PeerMessage | LinkClosed) -> None:
        """Called by the link's reading thread. Blocks while the inbox is full."""
        if isinstance(event, PeerMessage) and not self._free_inbox_slots.acquire(timeout=_RESPONSE_TIMEOUT_S):
            raise InvalidMessageError(f"what {event.link.peer} sends was not stored within {_RESPONSE_TIMEOUT_S:g} s")
        self._inbox.put(event)

    @property
    def has_queued_event(self) -> bool:
        return not self._inbox.empty()

    def send(self, message: TransferMessage) -> None:
        try:
            self.link.send(message, timeout_s=_RESPONSE_TIMEOUT_S)
        except (LinkEndedError, TimeoutError) as error:
            raise self.abort_and_make_error(str(error)) from None

    def receive(self, kind: type[T], timeout_s: float = _RESPONSE_TIMEOUT_S) -> T:
        """Returns the next message, which must be of this kind. Raises the error that the peer reports."""
        message: T = self.receive_expected_event(kind, timeout_s).message
        return message

    def receive_expected_event(self, kinds: Any, timeout_s: float | None) -> PeerMessage:
        """Returns the next event, whose message must have one of these types. ``timeout_s``: None for no limit."""
        try:
            event = self._inbox.get(timeout=timeout_s)
        except Empty:
            raise self.abort_and_make_error(f"no answer within {timeout_s:.0f} s") from None
        if isinstance(event, LinkClosed):
            self._inbox.put(event)  # puts the event back, so that later calls raise too
            raise self.abort_and_make_error(event.reason)
        self._free_inbox_slots.release()
        if isinstance(event.message, TransferRefused):
            raise event.message.failure.as_error()
        if not isinstance(event.message, kinds):
            raise self.abort_and_make_error(f"it sent {type(event.message).__name__} out of turn")
        return event

    def send_error_to_peer(self, error: PacelineError) -> None:
        self.send(TransferRefused(ProcessFailed.from_error(error)))

    def abort_and_make_error(self, reason: str) -> NodeLostError:
        """Ends the link, and returns the error to raise."""
        self.link.abort(reason)
        return NodeLostError(
            f"the connection to the node of rank {self.link.peer.rank} has ended: {reason}",
            why="the node is lost, or cannot be reached",
            fix="start the job again",
        )


def transfer_link_settings(
    rank: int, job: str, key: JobKey | None, on_connected: Callable[[RunTransferLink], None]
) -> LinkSettings:
    """Returns the settings for a ``RunTransferLink``. Each new link calls ``on_connected`` from its own thread."""
    links: dict[Link, RunTransferLink] = {}

    def sink(event: LinkEvent) -> None:
        if isinstance(event, PeerConnected):
            links[event.link] = RunTransferLink(event.link)
            on_connected(links[event.link])
        elif isinstance(event, Disconnected):
            event.link.abort(event.reason)  # does not wait for a reconnect: a node that is alive opens a new link
        elif isinstance(event, PeerMessage):
            links[event.link].queue_event(event)
        elif isinstance(event, LinkClosed) and event.link in links:
            links.pop(event.link).queue_event(event)

    return LinkSettings(
        identity=PeerIdentity(rank, "node"),
        job_name=job,
        message_types=TransferMessage,
        on_event=sink,
        credentials=None if key is None else TlsCredentials.issue(key),
        insecure=key is None,
        limits=_LINK_LIMITS,
    )


def send_run(link: RunTransferLink, directory: Path, checkpoint: str | None) -> None:
    """Sends a run with one of its checkpoints, and returns when the receiver has stored it. The run may be training.

    Raises NodeLostError, the receiver's error, or ConfigError if the checkpoint cannot be read.
    """
    step = parse_checkpoint_step(checkpoint) if checkpoint else None
    start_time_ns = 0
    timeout_s = _RESPONSE_TIMEOUT_S

    def send_unless_refused(message: ReplicationMessage) -> None:
        nonlocal timeout_s
        if isinstance(message, CheckpointCopyStarted):
            timeout_s += message.size_bytes / _MIN_DISK_BYTES_PER_S
        if not link.has_queued_event:
            link.send(message)

    def request_stored_chunks(listing_timeout_s: float) -> ModelChunksListed:
        link.send(ListModelChunks())
        try:
            return link.receive(ModelChunksListed, listing_timeout_s)
        except PacelineError:
            with suppress(NodeLostError):  # a receiver that has refused the run discards messages up to this one
                link.send(CheckpointCopyFinished(step, samples=0))
            raise

    with suppress(OSError):  # if config.toml is missing, the receiver will refuse the run
        start_time_ns = (directory / "config.toml").stat().st_mtime_ns
    link.send(RunCopyStarted(read_run_id(directory), directory.name, start_time_ns, step))
    sender = RunFileSender(directory, send_unless_refused, request_stored_chunks)
    stored, link.stored_row_files = link.stored_row_files, {}  # after a failure, all files are sent again
    try:
        # Send the checkpoint first: the run may soon delete it, and the other files must not be older than it.
        if checkpoint:
            sender.send_checkpoint_files(CheckpointStore(directory).directory / checkpoint, stored)
        sender.send_variable_snapshots()
        sender.send_run_files(with_summary=True)
        link.send(CheckpointCopyFinished(step, samples=0))
    except OSError as error:  # the receiver echoes the error, so ``receive`` below raises it
        link.send_error_to_peer(ConfigError(f"{error.filename or directory} cannot be read: {error.strerror}"))
    link.stored_row_files = link.receive(RunStored, timeout_s).row_files


def receive_run(
    link: RunTransferLink,
    run: RunCopyStarted,
    location: LocalRunPaths,
    *,
    may_fill_disk: bool = False,
    on_progress: Callable[[], None] = lambda: None,
) -> Path:
    """Receives the run that the peer has announced, and returns its directory. Calls ``on_progress`` for each message.

    Raises NodeLostError, the sender's error, or the errors of ``store_received_run``. The latter are also reported to
    the sender.
    """

    def iter_messages() -> Iterator[ReplicationMessage]:
        message = None
        while not isinstance(message, CheckpointCopyFinished):
            yield (message := link.receive_expected_event(ReplicationMessage, _RESPONSE_TIMEOUT_S).message)
            on_progress()

    def answer_requests(messages: Iterator[ReplicationMessage]) -> Iterator[ReplicationMessage]:
        for message in messages:
            if isinstance(message, ListModelChunks):
                earlier_copy = find_existing_copy(location.runs_directory, run.run_id, run.name)
                link.send(link.stored_model.list_chunks(earlier_copy) if earlier_copy else ModelChunksListed())
            else:
                yield message

    messages = iter_messages()
    try:
        directory = store_received_run(
            run, answer_requests(messages), location, may_fill_disk=may_fill_disk, stored_model=link.stored_model
        )
    except InvalidMessageError as error:
        raise link.abort_and_make_error(str(error)) from None
    except PacelineError as error:
        with suppress(PacelineError):
            link.send_error_to_peer(error)
            for _ in messages:  # discard the messages that are still in transit
                pass
        raise
    link.send(RunStored(stored_row_files(directory)))
    return directory
