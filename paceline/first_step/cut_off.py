"""Disconnects a forked copy of a worker from the files, pipes and sockets that the script has open."""

from __future__ import annotations

import os
import socket
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from torch.utils.data import _utils

from paceline.engine.process.private_view import cover_all, write_only_in


def cut_off(kept: int, folder: str, *, writes: bool) -> None:
    """Redirects open sockets, pipes and files opened for writing to dead ends, except for the descriptor ``kept``.

    If ``writes`` is True, the process may write files, but only it sees the changes. Otherwise it may write only in
    ``folder``. Raises OSError.
    """
    null, (near, far) = os.open(os.devnull, os.O_RDWR), socket.socketpair()
    for number in map(int, os.listdir("/proc/self/fd")):
        if number in (0, kept, null, near.fileno(), far.fileno()):
            continue
        with suppress(OSError):
            mode, path = os.fstat(number).st_mode, os.readlink(f"/proc/self/fd/{number}")
            flags = int(Path(f"/proc/self/fdinfo/{number}").read_text().split()[3], 8)
            is_written = stat.S_ISREG(mode) and flags & os.O_ACCMODE and not path.startswith(("/dev/shm", "/memfd:"))
            if stat.S_ISSOCK(mode):
                os.dup2(near.fileno(), number)
            # Pipes are replaced too: reading one could take batches that are meant for the real worker.
            elif is_written or stat.S_ISFIFO(mode) or number in (1, 2):
                os.dup2(null, number)
    # Otherwise a DataLoader iterator that is dropped in this fork would stop the real worker's loader processes.
    _utils.python_exit_status = True
    for end in (near, far):
        end.detach()  # keeps the descriptor open after the socket object is freed
    os.environ["TMPDIR"] = tempfile.tempdir = folder
    if writes:
        current, home = os.getcwd(), os.path.realpath(os.path.expanduser("~"))
        os.mkdir(f"{folder}/run")
        cover_all(Path(folder), {path for path in (current, home) if os.path.isdir(path)})
        os.chdir(current)
    else:
        write_only_in([folder, "/dev", "/proc"])
