"""Reads an invitation from a prompt, a pipe or a file. It may span several lines, and have other text around it."""

from __future__ import annotations

import codecs
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from paceline.errors import UsageError
from paceline.protocol.hosts.invitations import Invitation, contains_invitation, has_invitation_start, parse_invitation
from paceline.system.terminal_io import hide_input, is_terminal, read_hidden, wait_for_input

_MAX_INPUT_BYTES = 1 << 16
_PASTE_GAP_S = 1.0  # a terminal does not mark the end of a paste, and over SSH a paste arrives in pieces
_REST_TIMEOUT_S = 3.0  # how long to wait for the rest of an incomplete invitation
_CTRL_D = 0x04
_BACKSPACES = b"\x08\x7f"


def read_invitation(path: str | None) -> Invitation:
    """Reads standard input if ``path`` is None or "-". Raises UsageError."""
    if path is None or path == "-":
        return _read_from(sys.stdin.fileno())
    reject_invitation_as_argument(path)
    try:
        with open(path, "rb") as file:
            return _read_from(file.fileno())
    except OSError as error:
        raise UsageError(f"cannot read the invitation in {path}: {error.strerror}") from None


def reject_invitation_as_argument(word: str) -> None:
    if contains_invitation(word):
        raise UsageError(
            "an invitation must not be on the command line",
            why="other users of this machine and your shell's history would see it; the command asks you to paste it",
            fix="paceline join",
        )


def _read_from(descriptor: int) -> Invitation:
    return parse_invitation(_decode(_read_paste(descriptor) if is_terminal(descriptor) else _read_stream(descriptor)))


def _read_stream(descriptor: int) -> bytes:
    """A pipe may stay open, so this also stops at the end of the invitation, or if the rest of it does not come."""
    data = b""
    while len(data) < _MAX_INPUT_BYTES and not _is_complete(data):
        timeout_s = _REST_TIMEOUT_S if has_invitation_start(_decode(data)) else None
        if not (wait_for_input(descriptor, timeout_s) and (chunk := os.read(descriptor, _MAX_INPUT_BYTES))):
            break
        data += chunk
    return data


def _read_paste(terminal: int) -> bytes:
    """Reads until a line break is followed by a pause, so that no line of a paste is left for the next reader."""
    data = bytearray()
    timeout_s = None
    with _prompt_hidden(terminal, "Paste the invitation (it stays hidden): "):
        while wait_for_input(terminal, timeout_s) and (chunk := read_hidden(terminal, _MAX_INPUT_BYTES)):
            for byte in chunk:
                if byte == _CTRL_D:
                    return bytes(data)
                if byte in _BACKSPACES:
                    del data[-1:]
                elif len(data) < _MAX_INPUT_BYTES:
                    data.append(byte)
            timeout_s = None
            if chunk.endswith((b"\n", b"\r")):
                timeout_s = _PASTE_GAP_S if _is_complete(bytes(data)) else _REST_TIMEOUT_S
    return bytes(data)


@contextmanager
def _prompt_hidden(terminal: int, prompt: str) -> Iterator[None]:
    try:
        with hide_input(terminal):
            print(prompt, end="", file=sys.stderr, flush=True)
            yield
    finally:
        with suppress(OSError):  # the terminal was closed
            print(file=sys.stderr, flush=True)


def _is_complete(data: bytes) -> bool:
    try:
        parse_invitation(_decode(data))
    except UsageError:
        return False
    return True


def _decode(data: bytes) -> str:
    """Windows PowerShell's ``>`` writes UTF-16."""
    return data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8", "ignore")
