"""Opens, reads, writes and locks files on Windows, with the meaning that these calls have on POSIX systems."""

from __future__ import annotations

import ctypes
import errno
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ctypes.wintypes import DWORD, HANDLE, LPCWSTR, LPVOID
from typing import Any

assert sys.platform == "win32"

import _winapi
import msvcrt

from paceline.system.windows_api import declare
from paceline.system.windows_security import private_attributes

# Values for the arguments of the Windows API's CreateFileW.
_APPEND_ONLY = 0x120114  # FILE_GENERIC_WRITE without FILE_WRITE_DATA, so the kernel writes at the end
_SHARE_READ_AND_WRITE = 3
_DISPOSITION_BY_FLAGS = {
    os.O_CREAT | os.O_EXCL: 1,
    os.O_CREAT | os.O_TRUNC: 2,
    0: 3,
    os.O_CREAT: 4,
    os.O_TRUNC: 5,
}
_NORMAL = 0x80
_TEMPORARY = 0x100 | 0x04000000  # stays in the cache if possible, and is deleted with its last handle
_SET_SPARSE = 0x900C4
_END_OF_FILE_INFO = 6
_LOCK_WITHOUT_WAITING = 1
_LOCK_EXCLUSIVELY = 2
_LOCK_START = 1 << 62  # a lock also blocks reads and writes, so it lies beyond the file's end
_LOCK_RETRY_INTERVAL_S = 0.01
_LOCK_VIOLATION = 33
_END_OF_FILE = 38
_MAX_TRANSFER_BYTES = 1 << 30

_create_file = declare("CreateFileW", LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE, result=HANDLE)
_read_file = declare("ReadFile", HANDLE, LPVOID, DWORD, LPVOID, LPVOID)
_write_file = declare("WriteFile", HANDLE, LPVOID, DWORD, LPVOID, LPVOID)
_control_device = declare("DeviceIoControl", HANDLE, DWORD, LPVOID, DWORD, LPVOID, DWORD, LPVOID, LPVOID)
_set_information = declare("SetFileInformationByHandle", HANDLE, ctypes.c_int, LPVOID, DWORD)
_lock_range = declare("LockFileEx", HANDLE, DWORD, DWORD, DWORD, DWORD, LPVOID)
_unlock_range = declare("UnlockFileEx", HANDLE, DWORD, DWORD, DWORD, LPVOID)


class _Overlapped(ctypes.Structure):
    _fields_ = (("status", LPVOID), ("size_bytes", LPVOID), ("offset", ctypes.c_uint64), ("event", HANDLE))


def open_file(path: str, flags: int, *, is_private: bool) -> int:
    """``flags``: those of ``os.open``. Raises OSError."""
    write = _APPEND_ONLY if flags & os.O_APPEND else _winapi.GENERIC_WRITE
    access = {os.O_RDONLY: _winapi.GENERIC_READ, os.O_WRONLY: write, os.O_RDWR: _winapi.GENERIC_READ | write}
    try:
        handle = _create_file(
            path,
            access[flags & (os.O_WRONLY | os.O_RDWR)],
            _SHARE_READ_AND_WRITE,
            ctypes.byref(private_attributes()) if is_private else None,
            _DISPOSITION_BY_FLAGS[flags & (os.O_CREAT | os.O_EXCL | os.O_TRUNC)],
            _TEMPORARY if flags & os.O_TEMPORARY else _NORMAL,
            None,
        )
    except OSError as error:
        error.filename = path
        raise
    return msvcrt.open_osfhandle(handle, flags & os.O_APPEND | os.O_NOINHERIT)


def read_at(fd: int, size_bytes: int, offset: int) -> bytes:
    buffer = ctypes.create_string_buffer(min(size_bytes, max(os.fstat(fd).st_size - offset, 0), _MAX_TRANSFER_BYTES))
    count = DWORD()
    try:
        with _keeping_position(fd) as handle:
            _read_file(handle, buffer, len(buffer), ctypes.byref(count), _position(offset))
    except OSError as error:
        if error.winerror != _END_OF_FILE:
            raise
    return buffer.raw[: count.value]


def write_at(fd: int, data: bytes | memoryview, offset: int) -> int:
    chunk = bytes(memoryview(data).cast("B")[:_MAX_TRANSFER_BYTES])
    count = DWORD()
    with _keeping_position(fd) as handle:
        _write_file(handle, chunk, len(chunk), ctypes.byref(count), _position(offset))
    return count.value


def resize_sparse(fd: int, size_bytes: int) -> None:
    """Unlike ``os.ftruncate``, writes no zeros. Raises OSError."""
    handle = msvcrt.get_osfhandle(fd)
    with suppress(OSError):  # the file system has no sparse files
        _control_device(handle, _SET_SPARSE, None, 0, None, 0, ctypes.byref(DWORD()), None)
    _set_information(handle, _END_OF_FILE_INFO, ctypes.byref(ctypes.c_int64(size_bytes)), 8)


def lock_bytes(fd: int, offset: int, count: int, *, is_shared: bool, wait: bool) -> None:
    """Polls, since a waiting call would block the other processes that have a copy of the handle."""
    flags = _LOCK_WITHOUT_WAITING | (0 if is_shared else _LOCK_EXCLUSIVELY)
    while True:
        try:
            _lock_range(msvcrt.get_osfhandle(fd), flags, 0, count, 0, _position(_LOCK_START + offset))
            return
        except OSError as error:
            if error.winerror != _LOCK_VIOLATION:
                raise
        if not wait:
            raise BlockingIOError(errno.EAGAIN, "the file is locked")
        time.sleep(_LOCK_RETRY_INTERVAL_S)


def unlock_bytes(fd: int, offset: int, count: int) -> None:
    with suppress(OSError):  # it was not locked
        _unlock_range(msvcrt.get_osfhandle(fd), 0, count, 0, _position(_LOCK_START + offset))


@contextmanager
def _keeping_position(fd: int) -> Iterator[int]:
    """Yields the file's handle. A call with an offset also moves the file's position, which this undoes."""
    position = os.lseek(fd, 0, os.SEEK_CUR)
    try:
        yield msvcrt.get_osfhandle(fd)
    finally:
        os.lseek(fd, position, os.SEEK_SET)


def _position(offset: int) -> Any:
    return ctypes.byref(_Overlapped(offset=offset))
