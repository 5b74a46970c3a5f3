"""Appends what a script does to one file that all machines share. Uses libc, so that paceline neither copies that file
nor takes it back at a restart."""

import ctypes
import json
import os
import socket
import sys
import time
import zlib


def note(what, _pid=os.getpid(), **values):  # noqa: B008
    if os.getpid() != _pid:  # a copy that paceline has forked for a check
        return
    values |= {"what": what, "pid": _pid, "machine": int(socket.gethostname()[-1])}
    descriptor = ctypes.CDLL(None).open(_shared_path("notes"), os.O_WRONLY | os.O_APPEND)
    os.write(descriptor, f"{json.dumps(values)}\n".encode())
    os.close(descriptor)


def compute_for(seconds):
    """Stands for a larger model, until the file ``hurry`` exists."""
    hurries = ctypes.CDLL(None).access(_shared_path("hurry"), os.F_OK) == 0
    time.sleep(seconds / 20 if hurries else seconds)


def checksum(tensors):
    return zlib.crc32(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors))


def _shared_path(name):
    return f"{sys.argv[1].removeprefix('at:')}/{name}".encode()
