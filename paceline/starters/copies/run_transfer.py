"""Sends a run's checkpoint and files over a link, from the coordinator to another node or back.

    sender:   RunManifest   FileFragment   FileFragment  ...  RunSent
    receiver:              GetNextFragment  GetNextFragment  ...  GetNextFragment  RunStored

The two sides take turns, so a slow disk slows the sender down, and no data piles up in memory. In its turn either side
may send TransferRefused, after which the link can be used again. Every wait has a time limit.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Annotated, Any, TypeVar

import msgspec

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
from paceline.starters.copies import received_run
from paceline.starters.copies.received_run import RUN_FILE_PATTERN, LocalRunPaths, RunManifest
from paceline.starters.copies.saved_runs import CheckpointName, RunName, SavedRunDescription, read_run_id

T = TypeVar("T")

FRAGMENT_BYTES = 4 * 2**20
_RESPONSE_TIMEOUT_S = 120.0
_MIN_DISK_BYTES_PER_S = 10e6  # bytes per second; the assumed disk speed of the receiver, for computing time limits
_LINK_LIMITS = LinkLimits(heartbeat_interval_s=2.0, silence_timeout_s=30.0, reconnect_timeout_s=5.0)


class GetLatestRun(msgspec.Struct, frozen=True, tag="which"):
    """The coordinator asks a node for its newest saved run of the script. The node answers with
    ``LatestRunResponse``."""

    args: tuple[str, ...] | None = None  # only runs with these arguments count; None: all do


class LatestRunResponse(msgspec.Struct, frozen=True, tag="has"):
    run: SavedRunDescription | None


class FetchRun(msgspec.Struct, frozen=True, tag="fetch"):
    """The coordinator asks a node to send this checkpoint of the run that the node has reported."""

    checkpoint: CheckpointName


class ProbeSharedDirectory(msgspec.Struct, frozen=True, tag="probe"):
    """The coordinator tests whether a node shares its directory: the node looks for ``marker_file`` in the directory
    of run ``run_name``, and answers with ``SharedDirectoryResponse``.
    """

    run_name: RunName
    marker_file: Annotated[str, msgspec.Meta(pattern=r"\A\.shared-[0-9a-f]{16}\Z")]


class SharedDirectoryResponse(msgspec.Struct, frozen=True, tag="sees"):
    is_shared: bool


class GetNextFragment(msgspec.Struct, frozen=True, tag="next"):
    """Asks the sender for the next chunk of a file or, after the last chunk, for the end-of-transfer message."""


class FileFragment(msgspec.Struct, frozen=True, tag="piece"):
    """A message whose payload is the next chunk of a file."""


class RunSent(msgspec.Struct, frozen=True, tag="sent"):
    pass


class RunStored(msgspec.Struct, frozen=True, tag="stored"):
    pass


class TransferRefused(msgspec.Struct, frozen=True, tag="refusal"):
    failure: ProcessFailed


_TransferMessage = (
    GetLatestRun
    | LatestRunResponse
    | FetchRun
    | ProbeSharedDirectory
    | SharedDirectoryResponse
    | RunManifest
    | GetNextFragment
    | FileFragment
    | RunSent
    | RunStored
    | TransferRefused
)


class NodeLostError(HostError):
    """The link to another node has ended."""


class RunTransferLink:
    """A connection that copies a run's files between nodes. Not thread-safe. All methods may raise NodeLost."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self.inbox = SimpleQueue[PeerMessage | LinkClosed]()

    def send(self, message: _TransferMessage, payload: bytes | None = None) -> None:
        try:
            self.link.send(message, payload, _RESPONSE_TIMEOUT_S)
        except (LinkEndedError, TimeoutError) as error:
            raise self.abort_and_make_error(str(error)) from None

    def receive(self, kind: type[T], timeout_s: float = _RESPONSE_TIMEOUT_S) -> T:
        """Returns the next message, which must be of this kind. Raises the error that the peer reports."""
        message: T = self.receive_expected_event(kind, timeout_s).message
        return message

    def receive_expected_event(self, kinds: Any, timeout_s: float | None) -> PeerMessage:
        """Returns the next event, whose message must have one of these types. ``timeout_s``: None for no limit."""
        try:
            event = self.inbox.get(timeout=timeout_s)
        except Empty:
            raise self.abort_and_make_error(f"no answer within {timeout_s:.0f} s") from None
        if isinstance(event, LinkClosed):
            self.inbox.put(event)  # puts the event back, so that later calls raise too
            raise self.abort_and_make_error(event.reason)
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
            if links[event.link].inbox.qsize() > 1:
                raise InvalidMessageError(f"{event.link.peer} sends without waiting for answers")
            links[event.link].inbox.put(event)
        elif isinstance(event, LinkClosed) and event.link in links:
            links.pop(event.link).inbox.put(event)

    def get_buffer(link: Link, message: Any, size_bytes: int) -> memoryview | None:
        return (
            memoryview(bytearray(size_bytes))
            if isinstance(message, FileFragment) and size_bytes <= FRAGMENT_BYTES
            else None
        )

    return LinkSettings(
        identity=PeerIdentity(rank, "node"),
        job_name=job,
        message_types=_TransferMessage,
        on_event=sink,
        get_buffer=get_buffer,
        credentials=None if key is None else TlsCredentials.issue(key),
        insecure=key is None,
        limits=_LINK_LIMITS,
    )


def send_run(link: RunTransferLink, directory: Path, checkpoint: str | None) -> None:
    """Sends a run with one of its checkpoints, and returns when the receiver has stored it. The run may be training.

    Raises NodeLost, the receiver's error, or ConfigError if a file cannot be read. The receiver is told of that too.
    """
    try:
        with ExitStack() as exit_stack:
            # All files are opened first: the run may delete this checkpoint, and it appends to the other files.
            files = {
                name: exit_stack.enter_context((directory / name).open("rb"))
                for name in _files_to_send(directory, checkpoint)
            }
            sizes = {name: os.fstat(file.fileno()).st_size for name, file in files.items()}
            start_time_ns = (directory / "config.toml").stat().st_mtime_ns
            link.send(RunManifest(read_run_id(directory), directory.name, start_time_ns, checkpoint, sizes))
            timeout_s = _RESPONSE_TIMEOUT_S + sum(sizes.values()) / _MIN_DISK_BYTES_PER_S
            link.receive(GetNextFragment)
            for name, file in files.items():
                for start in range(0, sizes[name], FRAGMENT_BYTES):
                    size_bytes = min(FRAGMENT_BYTES, sizes[name] - start)
                    if len(fragment := file.read(size_bytes)) < size_bytes:
                        raise OSError(0, "it has become shorter", name)
                    link.send(FileFragment(), fragment)
                    link.receive(GetNextFragment, timeout_s)
    except OSError as error:
        failure = ConfigError(f"{error.filename or directory} cannot be read: {error.strerror}")
        link.send_error_to_peer(failure)
        raise failure from None
    link.send(RunSent())
    link.receive(RunStored, timeout_s)


def receive_run(
    link: RunTransferLink,
    run: RunManifest,
    location: LocalRunPaths,
    *,
    headroom: float = 0.0,
    on_progress: Callable[[], None] = lambda: None,
) -> Path:
    """Receives the run that the peer has announced, and returns its directory. Calls ``on_progress`` after each
    fragment.

    Raises NodeLost, the sender's error, or the errors of ``received_run.store_received_run``. The sender is told of
    these too.
    """
    num_files_remaining = len(run.size_by_file)
    may_send = True

    def request_next(kind: type[FileFragment | RunSent]) -> memoryview:
        nonlocal may_send
        may_send = False
        link.send(GetNextFragment())
        payload = link.receive_expected_event(kind, _RESPONSE_TIMEOUT_S).payload
        may_send = True
        return payload or memoryview(b"")

    def read(size_bytes: int) -> Iterator[memoryview]:
        nonlocal num_files_remaining
        for start in range(0, size_bytes, FRAGMENT_BYTES):
            if len(fragment := request_next(FileFragment)) != min(FRAGMENT_BYTES, size_bytes - start):
                raise link.abort_and_make_error(
                    f"it sent a piece of {len(fragment)} bytes, which does not fit the file's size"
                )
            yield fragment
            on_progress()
        num_files_remaining -= 1
        if not num_files_remaining:
            request_next(RunSent)

    try:
        directory = received_run.store_received_run(run, read, location, headroom=headroom)
    except PacelineError as error:
        if may_send and not isinstance(error, NodeLostError):
            link.send_error_to_peer(error)
        raise
    link.send(RunStored())
    return directory


def _files_to_send(directory: Path, checkpoint: str | None) -> list[str]:
    """Returns the paths of the files to send, relative to ``directory``."""

    def matching_files(*patterns: str) -> list[str]:
        return [
            path.relative_to(directory).as_posix() for pattern in patterns for path in sorted(directory.glob(pattern))
        ]

    checkpoint_files = matching_files(f"checkpoints/{checkpoint}/[!.]*") if checkpoint else []
    return [
        name
        for name in (*checkpoint_files, *filter(RUN_FILE_PATTERN.fullmatch, matching_files("*", "logs/*")))
        if (directory / name).is_file()
    ]
