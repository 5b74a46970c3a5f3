"""The requests with which workers list and publish the script's files, and the connection that carries them.

Requests and answers are JSON, which can hold names that are not UTF-8. Contents travel by ``network/files``.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable
from queue import SimpleQueue
from typing import Annotated, Any, Literal

import msgspec

from paceline.network.job_key import JobKey
from paceline.network.link import Disconnected, Link, LinkClosed, LinkEndedError, LinkEvent, LinkSettings, PeerMessage
from paceline.network.tls import TlsCredentials
from paceline.protocol.hosts.file_plan import FilePlan
from paceline.protocol.hosts.link_session import InvalidMessageError, LinkLimits, PeerIdentity
from paceline.protocol.hosts.saved_files import SavedFile, Writer

_FRAME_BYTES = 2 << 20
_LINK_LIMITS = LinkLimits(heartbeat_interval_s=5.0, silence_timeout_s=30.0, reconnect_timeout_s=5.0)

# "inputs": the coordinator's disk. "saved": the files that the workers have saved, on any machine.
Source = Literal["inputs", "saved"]


class GetFilePlan(msgspec.Struct, frozen=True, tag=1):
    """Answer: ``FileSourceDescription``."""


class FileSourceDescription(msgspec.Struct, frozen=True):
    plan: FilePlan
    host_id: str
    copy_name: Annotated[str, msgspec.Meta(pattern=r"\A[\w.@-]*@[\w.@-]*\Z")]  # of the directory in a machine's cache
    is_after_failover: bool  # True if the coordinator's machine has only the inputs that it has fetched
    run_age_ns: int = 0
    is_resumed: bool = False  # True if workers have saved files before this coordinator started


class ListPaths(msgspec.Struct, frozen=True, tag=2):
    """Answer: the ``FileStatus`` of ``path``, and of ``depth`` levels below it. Files that were changed before
    ``settled_ns``, by the coordinator's clock, are not listed as new."""

    path: str
    depth: Annotated[int, msgspec.Meta(ge=0, le=100)]
    settled_ns: int = 0


class OfferPaths(msgspec.Struct, frozen=True, tag=3):
    """Answer: for each path a ``FileEntry`` with its hash, or None if the file is gone."""

    paths: list[str]


class PublishSavedFiles(msgspec.Struct, frozen=True, tag=4):
    """A worker reports the paths that it has removed, and then the files that it has written. ``has_changed_inputs``:
    it has deleted an input or run a subprocess, so the coordinator's disk is listed again, as it is now."""

    writer: Writer
    files: dict[str, SavedFile] = {}
    removed: list[str] = []
    has_changed_inputs: bool = False


class GetSavedFiles(msgspec.Struct, frozen=True, tag=5):
    """Answer: the number of publications, the files of those after the first ``num_known``, and the time of the
    last one with ``has_changed_inputs``."""

    num_known: int


class ServeSavedFiles(msgspec.Struct, frozen=True, tag=6):
    """A worker reverses this connection: after the answer, the coordinator asks it for the files that it has saved."""

    writer: Writer


class CollectSavedFiles(msgspec.Struct, frozen=True, tag=8):
    """A worker's script has ended, so the coordinator fetches its files. Answer: for each file's location on the
    worker's machine, True if the coordinator's machine now has it."""

    writer: Writer


class CopyNotice(msgspec.Struct, frozen=True, tag=7):
    """A line for the user. Has no answer. The coordinator shows it only if one of its ``subjects`` is new."""

    text: str
    subjects: list[str]


FileRequest = (
    GetFilePlan
    | ListPaths
    | OfferPaths
    | PublishSavedFiles
    | GetSavedFiles
    | ServeSavedFiles
    | CollectSavedFiles
    | CopyNotice
)


class FileFrame(msgspec.Struct, frozen=True, tag_field="t", tag=1, array_like=True):
    """A part of a request or answer. ``is_content``: the bytes are those of ``network/files``."""

    data: bytes
    source: Source = "inputs"
    is_content: bool = False
    is_last: bool = True


class SavedFilesChanged(msgspec.Struct, frozen=True, tag_field="t", tag=2, array_like=True):
    """The coordinator tells all workers of a publication, so that they need not poll."""


class FileConnection:
    """One end of a link between a worker's process and the coordinator. Methods raise LinkEndedError."""

    link: Link

    def __init__(self, on_saved_files_changed: Callable[[], None] = lambda: None) -> None:
        self._on_saved_files_changed = on_saved_files_changed
        self._frames = SimpleQueue[FileFrame | None]()

    def on_event(self, event: LinkEvent) -> None:
        match event:
            case PeerMessage(message=FileFrame() as frame):
                self._frames.put(frame)
            case PeerMessage():
                self._on_saved_files_changed()
            case Disconnected():
                event.link.abort(event.reason)  # a process that is alive connects again
            case LinkClosed():
                self._frames.put(None)

    def send(self, frame: FileFrame) -> None:
        for start in range(0, len(frame.data) or 1, _FRAME_BYTES):
            stop = start + _FRAME_BYTES
            self.link.send(msgspec.structs.replace(frame, data=frame.data[start:stop], is_last=stop >= len(frame.data)))

    def receive(self) -> FileFrame:
        parts = []
        while (frame := self._frames.get()) is not None:
            parts.append(frame.data)
            if frame.is_last:
                return msgspec.structs.replace(frame, data=b"".join(parts))
        self._frames.put(None)
        raise LinkEndedError(self.link.end_reason)


def encode_json(value: object) -> bytes:
    return json.dumps(msgspec.to_builtins(value)).encode()


def decode_json(data: bytes, kind: Any) -> Any:
    """Raises InvalidMessageError."""
    try:
        return msgspec.convert(json.loads(data), kind)
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise InvalidMessageError(f"a message about files is damaged: {error}") from None


def derive_file_secret(key: JobKey | None) -> bytes | None:
    """A worker gives this secret, and not the job key, to the processes of a DataLoader that are no forks."""
    return None if key is None else key.derive_subkey("script files")


def make_file_link_settings(job_name: str, secret: bytes | None, on_event: Callable[[LinkEvent], None]) -> LinkSettings:
    return LinkSettings(
        identity=PeerIdentity(0, f"files_{secrets.token_hex(8)}"),  # a listener keeps one link for each role
        job_name=job_name,
        message_types=FileFrame | SavedFilesChanged,
        on_event=on_event,
        credentials=None if secret is None else TlsCredentials.issue(JobKey(secret)),
        insecure=secret is None,
        limits=_LINK_LIMITS,
    )
