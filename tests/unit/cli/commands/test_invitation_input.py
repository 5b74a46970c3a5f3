"""An invitation is read from a real terminal, pipe or file as people paste it, and nothing of a paste is left over."""

import os
import termios
import textwrap
from concurrent.futures import ThreadPoolExecutor

import pytest

from paceline.cli.commands.invitation_input import read_invitation
from paceline.errors import UsageError
from paceline.protocol.hosts.invitations import Invitation, format_invitation
from paceline.system.system_calls import wait_readable

INVITATION = Invitation("example.org", 29500, bytes(range(32)), bytes(range(100, 132)))
TEXT = format_invitation(INVITATION)
QUOTED_MESSAGE = "\r\n".join(["Hi,", "", *(f"  > {line}" for line in textwrap.wrap(TEXT, 60)), "", "y", "Ann"])


@pytest.fixture
def paste(monkeypatch):
    """Pastes at the prompt. Checks that nothing was echoed or left unread, and that the terminal is as before."""
    keyboard, terminal = os.openpty()
    settings = termios.tcgetattr(terminal)

    def paste(text):
        with open(terminal, closefd=False) as stdin, open(terminal, "w", closefd=False) as stderr:
            monkeypatch.setattr("sys.stdin", stdin)
            monkeypatch.setattr("sys.stderr", stderr)
            with ThreadPoolExecutor(1) as pool:
                reading = pool.submit(read_invitation, None)
                assert os.read(keyboard, 1000).startswith(b"Paste")
                os.write(keyboard, text.encode())
            monkeypatch.undo()
        assert os.read(keyboard, 1000) == b"\r\n"
        assert termios.tcgetattr(terminal) == settings
        os.write(keyboard, b"next\n")
        assert wait_readable([terminal], 30)
        assert os.read(terminal, 1000) == b"next\n"
        return reading.result()

    yield paste
    os.close(keyboard)
    os.close(terminal)


@pytest.fixture
def open_pipe():
    """Returns the path of a pipe that has the text, and stays open."""
    reader, writer = os.pipe()

    def open_pipe(text):
        os.write(writer, text.encode())
        return f"/dev/fd/{reader}"

    yield open_pipe
    os.close(reader)
    os.close(writer)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "text",
    [
        f"{QUOTED_MESSAGE}\r",
        f"{TEXT[:80]}\n{TEXT[80:]}\n",
        f"{TEXT[:80]}x\x7f{TEXT[80:]}\x04",
        f"{TEXT}\n" + "y\n" * 40_000,
    ],
    ids=["mail", "two lines", "backspace and Ctrl-D", "long thread"],
)
def test_prompt_takes_whole_paste(paste, text):
    assert paste(text) == INVITATION


@pytest.mark.long
def test_prompt_refuses_cut_invitation(paste):
    with pytest.raises(UsageError, match="cut off"):
        paste(f"{TEXT[:80]}\n")


@pytest.mark.parametrize("text", [QUOTED_MESSAGE, TEXT], ids=["mail", "no line break"])
def test_open_pipe_is_read_to_end_of_invitation(open_pipe, text):
    assert read_invitation(open_pipe(text)) == INVITATION


@pytest.mark.slow
def test_open_pipe_with_cut_invitation_is_refused(open_pipe):
    with pytest.raises(UsageError, match="cut off"):
        read_invitation(open_pipe(f"{TEXT[:30]}\n"))
