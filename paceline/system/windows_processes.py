"""Ties processes to their parent and console on Windows, copies open files into them, and gives them a mutex."""

from __future__ import annotations

import ctypes
import os
import signal
import struct
import sys
import threading
import weakref
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPVOID
from functools import cache

assert sys.platform == "win32"

import _winapi
import msvcrt

from paceline.system.windows_api import declare

_SET_QUOTA_AND_TERMINATE = 0x100 | 0x1
_EXTENDED_LIMITS = 9
_LIMITS = struct.Struct("16xI124x")  # JOBOBJECT_EXTENDED_LIMIT_INFORMATION of 64-bit Windows: the flags
_KILL_ON_CLOSE = 0x2000
_CTRL_CLOSE_EVENT = 2
_ConsoleHandler = ctypes.WINFUNCTYPE(BOOL, DWORD)

_create_job = declare("CreateJobObjectW", LPVOID, LPCWSTR, result=HANDLE)
_limit_job = declare("SetInformationJobObject", HANDLE, ctypes.c_int, LPVOID, DWORD)
_add_to_job = declare("AssignProcessToJobObject", HANDLE, HANDLE)
_create_mutex = declare("CreateMutexW", LPVOID, BOOL, LPCWSTR, result=HANDLE)
_release_mutex = declare("ReleaseMutex", HANDLE)
_set_console_handler = declare("SetConsoleCtrlHandler", _ConsoleHandler, BOOL)


class JobObject:
    """Holds a process and its future descendants, which Windows kills when this process ends. Raises OSError."""

    def __init__(self, pid: int) -> None:
        self._handle: int = _create_job(None, None)
        self._set_flags(_KILL_ON_CLOSE)
        process = _winapi.OpenProcess(_SET_QUOTA_AND_TERMINATE, False, pid)
        try:
            _add_to_job(self._handle, process)
        finally:
            _winapi.CloseHandle(process)

    def close(self, *, kills_members: bool) -> None:
        self._set_flags(_KILL_ON_CLOSE if kills_members else 0)
        _winapi.CloseHandle(self._handle)

    def _set_flags(self, flags: int) -> None:
        _limit_job(self._handle, _EXTENDED_LIMITS, _LIMITS.pack(flags), _LIMITS.size)


class NamedMutex:
    """A mutex for all processes that have the file ``fd``. It belongs to a thread, and is released when that dies."""

    def __init__(self, fd: int) -> None:
        status = os.fstat(fd)
        self._handle: int = _create_mutex(None, False, f"Local\\paceline-{status.st_dev}-{status.st_ino}")
        weakref.finalize(self, _winapi.CloseHandle, self._handle).atexit = False

    def try_acquire(self) -> bool:
        return _winapi.WaitForSingleObject(self._handle, 0) != _winapi.WAIT_TIMEOUT

    def acquire(self) -> None:
        _winapi.WaitForSingleObject(self._handle, _winapi.INFINITE)

    def release(self) -> None:
        _release_mutex(self._handle)


def duplicate_handle_into(fd: int, pid: int) -> int:
    """Returns a handle of the file that is valid in process ``pid``, for ``fd_from_handle``. Raises OSError."""
    target = _winapi.OpenProcess(_winapi.PROCESS_DUP_HANDLE, False, pid)
    try:
        handle = msvcrt.get_osfhandle(fd)
        access = _winapi.DUPLICATE_SAME_ACCESS
        return _winapi.DuplicateHandle(_winapi.GetCurrentProcess(), handle, target, 0, False, access)
    finally:
        _winapi.CloseHandle(target)


def fd_from_handle(handle: int) -> int:
    return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)


@cache  # also keeps the handler alive
def raise_sigterm_when_console_closes() -> object:
    """Windows ends the process five seconds after that signal."""
    handler = _ConsoleHandler(_on_console_event)
    _set_console_handler(handler, True)
    return handler


def _on_console_event(event: int) -> bool:
    """Runs in a new thread. Returns False, so that Python gets Ctrl-C."""
    if event == _CTRL_CLOSE_EVENT:
        signal.raise_signal(signal.SIGTERM)
        threading.Event().wait()  # Windows ends the process as soon as this function returns
    return False
