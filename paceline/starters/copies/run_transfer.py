"""Sends a run's checkpoint and files over a link, from the coordinator to another node or back.

    sender:   RunContents   FilePiece   FilePiece  ...       Sent
    receiver:              Next        Next        ...  Next       Stored

The two sides take turns, so a slow disk slows the sender down, and no data piles up in memory. In its turn either side
may send Refusal, after which the link can be used again. Every wait has a time limit.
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
    Event,
    Link,
    LinkClosed,
    LinkEnded,
    LinkSettings,
    PeerConnected,
    Received,
)
from paceline.network.tls import Credentials
from paceline.protocol.hosts.link_session import InvalidMessage, LinkLimits, Peer
from paceline.protocol.messages import Failed
from paceline.starters.copies import received_run
from paceline.starters.copies.received_run import RUN_FILE, Place, RunContents
from paceline.starters.copies.saved_runs import CheckpointName, RunName, SavedRun, id_of

T = TypeVar("T")

PIECE_BYTES = 4 * 2**20
_ANSWER_S = 120.0
_SLOWEST_DISK = 10e6  # bytes per second; the assumed disk speed of the receiver, for computing time limits
_PATIENCE = LinkLimits(heartbeat_s=2.0, silence_s=30.0, give_up_s=5.0)


class WhichRuns(msgspec.Struct, frozen=True, tag="which"):
    """The coordinator asks a node for its newest saved run of the script. The node answers with ``Has``."""

    args: tuple[str, ...] | None = None  # only runs with these arguments count; None: all do


class Has(msgspec.Struct, frozen=True, tag="has"):
    run: SavedRun | None


class FetchRun(msgspec.Struct, frozen=True, tag="fetch"):
    """The coordinator asks a node to send this checkpoint of the run that the node has reported."""

    checkpoint: CheckpointName


class ProbeDirectory(msgspec.Struct, frozen=True, tag="probe"):
    """The coordinator tests whether a node shares its folder: the node looks for the file ``marker`` in the directory
    of run ``name``, and answers with ``Sees``.
    """

    name: RunName
    marker: Annotated[str, msgspec.Meta(pattern=r"\A\.shared-[0-9a-f]{16}\Z")]


class Sees(msgspec.Struct, frozen=True, tag="sees"):
    is_shared: bool


class Next(msgspec.Struct, frozen=True, tag="next"):
    """Asks the sender for the next chunk of a file or, after the last chunk, for the end-of-transfer message."""


class FilePiece(msgspec.Struct, frozen=True, tag="piece"):
    """A message whose payload is the next chunk of a file."""


class Sent(msgspec.Struct, frozen=True, tag="sent"):
    pass


class Stored(msgspec.Struct, frozen=True, tag="stored"):
    pass


class Refusal(msgspec.Struct, frozen=True, tag="refusal"):
    failure: Failed


_Message = WhichRuns | Has | FetchRun | ProbeDirectory | Sees | RunContents | Next | FilePiece | Sent | Stored | Refusal


class NodeLost(HostError):
    """The link to another node has ended."""


class RunLink:
    """A connection that copies a run's files between nodes. Not thread-safe. All methods may raise NodeLost."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self.inbox = SimpleQueue[Received | LinkClosed]()

    def send(self, message: _Message, payload: bytes | None = None) -> None:
        try:
            self.link.send(message, payload, _ANSWER_S)
        except (LinkEnded, TimeoutError) as error:
            raise self.lost(str(error)) from None

    def receive(self, kind: type[T], timeout_s: float = _ANSWER_S) -> T:
        """Returns the next message, which must be of this kind. Raises the error that the peer reports."""
        message: T = self.next(kind, timeout_s).message
        return message

    def next(self, kinds: Any, timeout_s: float | None) -> Received:
        """Returns the next event, whose message must have one of these types. ``timeout_s``: None for no limit."""
        try:
            event = self.inbox.get(timeout=timeout_s)
        except Empty:
            raise self.lost(f"no answer within {timeout_s:.0f} s") from None
        if isinstance(event, LinkClosed):
            self.inbox.put(event)  # puts the event back, so that later calls raise too
            raise self.lost(event.reason)
        if isinstance(event.message, Refusal):
            raise event.message.failure.as_error()
        if not isinstance(event.message, kinds):
            raise self.lost(f"it sent {type(event.message).__name__} out of turn")
        return event

    def refuse(self, error: PacelineError) -> None:
        self.send(Refusal(Failed.of(error)))

    def lost(self, reason: str) -> NodeLost:
        """Ends the link, and returns the error to raise."""
        self.link.end(reason)
        return NodeLost(
            f"the connection to the node of rank {self.link.peer.rank} has ended: {reason}",
            why="the node is lost, or cannot be reached",
            fix="start the job again",
        )


def link_settings(rank: int, job: str, key: JobKey | None, connected: Callable[[RunLink], None]) -> LinkSettings:
    """Returns the settings for a ``RunLink``. Each new link calls ``connected`` from its own thread."""
    links: dict[Link, RunLink] = {}

    def sink(event: Event) -> None:
        if isinstance(event, PeerConnected):
            links[event.link] = RunLink(event.link)
            connected(links[event.link])
        elif isinstance(event, Disconnected):
            event.link.end(event.reason)  # does not wait for a reconnect: a node that is alive opens a new link
        elif isinstance(event, Received):
            if links[event.link].inbox.qsize() > 1:
                raise InvalidMessage(f"{event.link.peer} sends without waiting for answers")
            links[event.link].inbox.put(event)
        elif isinstance(event, LinkClosed) and event.link in links:
            links.pop(event.link).inbox.put(event)

    def place(link: Link, message: Any, size_bytes: int) -> memoryview | None:
        return (
            memoryview(bytearray(size_bytes)) if isinstance(message, FilePiece) and size_bytes <= PIECE_BYTES else None
        )

    return LinkSettings(
        me=Peer(rank, "node"),
        job=job,
        messages=_Message,
        sink=sink,
        place=place,
        credentials=None if key is None else Credentials.issue(key),
        insecure=key is None,
        patience=_PATIENCE,
    )


def send_run(link: RunLink, directory: Path, checkpoint: str | None) -> None:
    """Sends a run with one of its checkpoints, and returns when the receiver has stored it. The run may be training.

    Raises NodeLost, the receiver's error, or ConfigError if a file cannot be read. The receiver is told of that too.
    """
    try:
        with ExitStack() as opened:
            # All files are opened first: the run may delete this checkpoint, and it appends to the other files.
            files = {
                name: opened.enter_context((directory / name).open("rb")) for name in _names(directory, checkpoint)
            }
            sizes = {name: os.fstat(file.fileno()).st_size for name, file in files.items()}
            begun_ns = (directory / "config.toml").stat().st_mtime_ns
            link.send(RunContents(id_of(directory), directory.name, begun_ns, checkpoint, sizes))
            limit_s = _ANSWER_S + sum(sizes.values()) / _SLOWEST_DISK
            link.receive(Next)
            for name, file in files.items():
                for start in range(0, sizes[name], PIECE_BYTES):
                    size_bytes = min(PIECE_BYTES, sizes[name] - start)
                    if len(piece := file.read(size_bytes)) < size_bytes:
                        raise OSError(0, "it has become shorter", name)
                    link.send(FilePiece(), piece)
                    link.receive(Next, limit_s)
    except OSError as error:
        failure = ConfigError(f"{error.filename or directory} cannot be read: {error.strerror}")
        link.refuse(failure)
        raise failure from None
    link.send(Sent())
    link.receive(Stored, limit_s)


def receive_run(
    link: RunLink, run: RunContents, place: Place, *, spare: float = 0.0, progress: Callable[[], None] = lambda: None
) -> Path:
    """Receives the run that the peer has announced, and returns its directory. Calls ``progress`` after each piece.

    Raises NodeLost, the sender's error, or the errors of ``received_run.store``. The sender is told of these too.
    """
    left = len(run.files)
    is_my_turn = True

    def ask(kind: type[FilePiece | Sent]) -> memoryview:
        nonlocal is_my_turn
        is_my_turn = False
        link.send(Next())
        payload = link.next(kind, _ANSWER_S).payload
        is_my_turn = True
        return payload or memoryview(b"")

    def read(size_bytes: int) -> Iterator[memoryview]:
        nonlocal left
        for start in range(0, size_bytes, PIECE_BYTES):
            if len(piece := ask(FilePiece)) != min(PIECE_BYTES, size_bytes - start):
                raise link.lost(f"it sent a piece of {len(piece)} bytes, which does not fit the file's size")
            yield piece
            progress()
        left -= 1
        if not left:
            ask(Sent)

    try:
        directory = received_run.store(run, read, place, spare=spare)
    except PacelineError as error:
        if is_my_turn and not isinstance(error, NodeLost):
            link.refuse(error)
        raise
    link.send(Stored())
    return directory


def _names(directory: Path, checkpoint: str | None) -> list[str]:
    """Returns the paths of the files to send, relative to ``directory``."""

    def inside(*pattern: str) -> list[str]:
        return [path.relative_to(directory).as_posix() for one in pattern for path in sorted(directory.glob(one))]

    saved = inside(f"checkpoints/{checkpoint}/[!.]*") if checkpoint else []
    return [
        name for name in (*saved, *filter(RUN_FILE.fullmatch, inside("*", "logs/*"))) if (directory / name).is_file()
    ]
