"""Makes and checks the access control lists of private files on Windows, where modes such as 0600 mean nothing.

The lists are written and read as text, in Microsoft's security descriptor definition language (SDDL).
"""

from __future__ import annotations

import ctypes
import re
import sys
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPVOID, LPWSTR
from functools import cache, partial

assert sys.platform == "win32"

import _winapi
import msvcrt

from paceline.system.windows_api import declare

_TOKEN_QUERY = 8
_TOKEN_USER = 1
_OWNER_AND_ACCESS_LIST = 1 | 4
_SDDL_REVISION = 1
_MAX_DESCRIPTOR_BYTES = 1 << 17
# The system, the administrators, the built-in administrator, and the file's owner. The first three can read any file.
_TRUSTED_ACCOUNTS = ("SY", "BA", "LA", "OW")
_ALLOWED_ACCOUNT_PATTERN = re.compile(r"\([OX]?A;(?:[^;]*;){4}([^;)]+)")

_declare = partial(declare, library="advapi32")
_open_token = _declare("OpenProcessToken", HANDLE, DWORD, LPVOID)
_read_token = _declare("GetTokenInformation", HANDLE, ctypes.c_int, LPVOID, DWORD, LPVOID)
_format_account = _declare("ConvertSidToStringSidW", LPVOID, LPVOID)
_parse_descriptor = _declare("ConvertStringSecurityDescriptorToSecurityDescriptorW", LPCWSTR, DWORD, LPVOID, LPVOID)
_format_descriptor = _declare(
    "ConvertSecurityDescriptorToStringSecurityDescriptorW", LPVOID, DWORD, DWORD, LPVOID, LPVOID
)
_read_descriptor = _declare("GetKernelObjectSecurity", HANDLE, DWORD, LPVOID, DWORD, LPVOID)


class SecurityAttributes(ctypes.Structure):
    _fields_ = (("size_bytes", DWORD), ("descriptor", LPVOID), ("is_inherited", BOOL))


@cache
def private_attributes() -> SecurityAttributes:
    """Returns the attributes of a file that only this user can open, and that inherits no rights from its directory."""
    descriptor = LPVOID()
    _parse_descriptor(f"D:P(A;;FA;;;{_current_account()})", _SDDL_REVISION, ctypes.byref(descriptor), None)
    return SecurityAttributes(ctypes.sizeof(SecurityAttributes), descriptor, False)


def list_other_accounts(fd: int) -> list[str]:
    """Returns the other accounts that own the file or have rights to it. "WD" is everyone. Raises OSError."""
    descriptor = ctypes.create_string_buffer(_MAX_DESCRIPTOR_BYTES)
    handle = msvcrt.get_osfhandle(fd)
    _read_descriptor(handle, _OWNER_AND_ACCESS_LIST, descriptor, len(descriptor), ctypes.byref(DWORD()))
    text = LPWSTR()
    _format_descriptor(descriptor, _SDDL_REVISION, _OWNER_AND_ACCESS_LIST, ctypes.byref(text), None)
    owner, has_list, entries = _take_text(text).removeprefix("O:").partition("D:")
    if not has_list or "NO_ACCESS_CONTROL" in entries:  # as on FAT
        return ["WD"]
    accounts = {owner, *_ALLOWED_ACCOUNT_PATTERN.findall(entries)}
    return sorted(accounts - {_current_account(), *_TRUSTED_ACCOUNTS})


@cache
def _current_account() -> str:
    """Returns the security identifier (SID) of this process's user."""
    token = HANDLE()
    _open_token(_winapi.GetCurrentProcess(), _TOKEN_QUERY, ctypes.byref(token))
    try:
        user = ctypes.create_string_buffer(256)  # a pointer to the identifier, which follows in the same buffer
        _read_token(token, _TOKEN_USER, user, len(user), ctypes.byref(DWORD()))
    finally:
        _winapi.CloseHandle(token.value or 0)
    text = LPWSTR()
    _format_account(LPVOID.from_buffer(user), ctypes.byref(text))
    return _take_text(text)


def _take_text(text: LPWSTR) -> str:
    """Returns a string that Windows has allocated, and frees it."""
    value = text.value or ""
    ctypes.WinDLL("kernel32").LocalFree(text)
    return value
