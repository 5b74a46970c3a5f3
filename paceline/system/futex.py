"""Sleeps until a word in shared memory changes: Linux's futex, which Python does not offer.

A process reads the word, checks its condition, and sleeps only if the word still has the value that it read. The kernel
compares under its own lock, so no wake-up is lost.

Other systems poll the word. WaitOnAddress of Windows works only within a process, and os_sync_wait_on_address needs
macOS 14.4.
"""

from __future__ import annotations

import ctypes
import errno
import platform
import sys
import time
from collections.abc import Callable
from functools import cache, lru_cache, partial

from paceline.errors import HostError
from paceline.system.operating_system import IS_LINUX
from paceline.system.system_calls import libc

_SYSCALL_NUMBERS = {"x86_64": 202, "aarch64": 98, "arm64": 98, "riscv64": 98, "ppc64le": 221}
# futex operations; their PRIVATE variants would work only within one process
_WAIT = 0
_WAKE = 1
_ALL_WAITERS = 2**31 - 1
_MAX_POLL_S = 0.05  # some wake-ups change no word
_MAX_SLEEP_S = 0.002


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


@cache
def _syscall_number() -> int:
    syscall_number = _SYSCALL_NUMBERS.get(platform.machine())
    if syscall_number is None or sys.byteorder != "little":
        raise HostError(
            f"several workers need x86-64, ARM64, RISC-V or little-endian POWER; this is {platform.machine()}",
            fix="train in one process: python SCRIPT",
        )
    return syscall_number


def wait(address: int, expected: int, timeout_s: float) -> None:
    """Sleeps while the 32-bit word at ``address`` equals ``expected``, at most ``timeout_s`` seconds. May return early
    without a reason, so the caller checks its condition in a loop."""
    if not IS_LINUX:
        _poll_word(address, expected, timeout_s)
        return
    timeout = ctypes.byref(_Timespec(int(timeout_s), int(timeout_s % 1 * 1e9)))
    if libc().syscall(_syscall_number(), ctypes.c_void_p(address), _WAIT, ctypes.c_uint32(expected), timeout, None, 0):
        code = ctypes.get_errno()
        assert code in (errno.EAGAIN, errno.ETIMEDOUT, errno.EINTR), f"futex wait failed: errno {code}"


def _poll_word(address: int, expected: int, timeout_s: float) -> None:
    """Sleeps for an eighth of the time that it has waited, so a short wait ends promptly and a long one is cheap."""
    word = ctypes.c_uint32.from_address(address)
    start_s = time.perf_counter()
    while word.value == expected and (waited_s := time.perf_counter() - start_s) < min(timeout_s, _MAX_POLL_S):
        time.sleep(min(waited_s / 8, _MAX_SLEEP_S))


def wake(address: int) -> None:
    if IS_LINUX:
        _prepare_wake(address)()


@lru_cache(maxsize=256)
def _prepare_wake(address: int) -> Callable[[], int]:
    """Converts the arguments only once, since that takes longer than the system call."""
    return partial(libc().syscall, *map(ctypes.c_long, (_syscall_number(), address, _WAKE, _ALL_WAITERS)))
