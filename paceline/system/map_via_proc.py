"""Maps the shared memory of another process on this host through /proc, which the kernel allows to the same user."""

from __future__ import annotations

import os
from pathlib import Path

from paceline.system import segment


def this_host() -> str:
    """Returns an ID that is equal for all processes that can share memory: the processes of one container, until the
    machine reboots. Two network namespaces count as two hosts."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    inside = [os.stat(f"/proc/self/ns/{kind}").st_ino for kind in ("pid", "net")]
    return f"{boot}/{inside[0]}/{inside[1]}"


def can_borrow(pid: int, fd: int) -> bool:
    try:
        os.close(os.open(f"/proc/{pid}/fd/{fd}", os.O_RDWR | os.O_CLOEXEC))
    except OSError:
        return False
    return True


def borrow(pid: int, fd: int) -> memoryview:
    """Maps a whole memfd of another process, readable and writable. Raises OSError, HostError."""
    own = os.open(f"/proc/{pid}/fd/{fd}", os.O_RDWR | os.O_CLOEXEC)
    try:
        return segment.attach(own)
    finally:
        os.close(own)
