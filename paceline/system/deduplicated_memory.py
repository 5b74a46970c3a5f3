"""Keeps bytes that several processes of a host have in one read-only memfd, which each maps copy-on-write.

No process owns the memfd. Each one that maps it keeps a descriptor, and binds an abstract socket named NAME/PID/FD,
which later processes find in /proc/net/unix. Nobody listens on these sockets: they are names that vanish with their
process. Names are not trusted. A memfd is used only if it is sealed against writes, and has exactly the wanted bytes.
"""

from __future__ import annotations

import errno
import itertools
import mmap
import os
import re
import socket
import time
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from paceline.errors import HostError
from paceline.system import segment
from paceline.system.host_limits import available_memory_bytes
from paceline.system.system_calls import is_content_sealed, memfd_create, seal_content

_LOCK_TIMEOUT_S = 5.0  # plus the time that a copy takes at the following speed
_MIN_COPY_BYTES_PER_S = 50e6
_POLL_INTERVAL_S = 0.01
_COMPARED_BYTES = 1 << 16


def map_deduplicated(name: str, contents: Sequence[memoryview]) -> list[memoryview]:
    """Returns a writable, page-aligned copy of each buffer. Until a page is written, it is shared with all processes
    that have passed the same name and contents. ``name``: at most 60 characters. Raises OSError, HostError."""
    name = f"paceline-{name}"
    *offsets, size_bytes = itertools.accumulate((segment.round_up_to_page(len(part)) for part in contents), initial=0)
    content_by_offset = dict(zip(offsets, contents, strict=True))
    with ExitStack() as resources:
        with _lock_name(name, _LOCK_TIMEOUT_S + size_bytes / _MIN_COPY_BYTES_PER_S):
            fd = _open_existing(name, size_bytes)
            if fd is None:
                fd = _create(name, size_bytes, content_by_offset)
            resources.callback(os.close, fd)
            resources.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0{name}/{os.getpid()}/{fd}")
        memory = segment.map_huge_page_aligned(fd, size_bytes, 0, mmap.MAP_PRIVATE)
        copies = [memory[offset : offset + len(content)] for offset, content in content_by_offset.items()]
        if not all(map(_are_equal, copies, contents)):
            raise HostError("another process has shared other values under the same name")
        weakref.finalize(memory.obj, resources.pop_all().close)
    return copies


@contextmanager
def _lock_name(name: str, timeout_s: float) -> Iterator[None]:
    deadline_s = time.monotonic() + timeout_s
    with socket.socket(socket.AF_UNIX) as lock:
        while True:
            try:
                lock.bind(f"\0{name}")
                break
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            if time.monotonic() > deadline_s:
                raise HostError(f"another process has not shared its copy within {timeout_s:.0f} s")
            time.sleep(_POLL_INTERVAL_S)
        yield


def _open_existing(name: str, size_bytes: int) -> int | None:
    sockets = Path("/proc/net/unix").read_text(encoding="utf-8", errors="replace")
    for pid, number in re.findall(rf"@{re.escape(name)}/(\d+)/(\d+)$", sockets, re.MULTILINE):
        path = f"/proc/{pid}/fd/{number}"
        with suppress(OSError), ExitStack() as resources:  # the process may have ended, or belong to another user
            if os.readlink(path).startswith(f"/memfd:{name}"):
                fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
                resources.callback(os.close, fd)
                if is_content_sealed(fd) and os.fstat(fd).st_size == size_bytes:
                    return os.dup(fd)
    return None


def _create(name: str, size_bytes: int, content_by_offset: dict[int, memoryview]) -> int:
    if size_bytes > available_memory_bytes():
        raise HostError(f"a copy needs {size_bytes / 1e6:,.0f} MB of free memory")
    with open(memfd_create(name), "wb") as file:
        file.truncate(size_bytes)
        for offset, content in content_by_offset.items():
            file.seek(offset)
            file.write(content)
        file.flush()
        segment.use_huge_pages(segment.attach(file.fileno()), [(0, size_bytes)])
        seal_content(file.fileno())
        return os.dup(file.fileno())


def _are_equal(first: memoryview, second: memoryview) -> bool:
    # Compares ``bytes``, since memoryviews are compared one item at a time.
    spans = (slice(start, start + _COMPARED_BYTES) for start in range(0, len(first), _COMPARED_BYTES))
    return all(bytes(first[span]) == bytes(second[span]) for span in spans)
