"""With this directory in PYTHONPATH, every Python process lacks what macOS lacks, as far as paceline can see.

That shows that paceline's code for macOS works, and calls nothing of Linux. It shows nothing of the kernel of macOS.
"""

import errno
import fcntl
import mmap
import multiprocessing
import os
import select
import signal
import socket
import sys
import time
import traceback

MISSING = {
    os: "memfd_create pidfd_open posix_fallocate posix_fadvise sched_getaffinity eventfd pipe2 fdatasync O_PATH "
    "O_TMPFILE",
    mmap: "MAP_POPULATE MADV_HUGEPAGE MADV_REMOVE",
    select: "epoll POLLRDHUP",
    signal: "pidfd_send_signal",
    socket: "SO_PEERCRED MSG_CMSG_CLOEXEC TCP_USER_TIMEOUT TCP_INFO TCP_KEEPIDLE AF_NETLINK SOCK_SEQPACKET",
    fcntl: "F_SETSIG F_OFD_SETLK F_OFD_SETLKW F_OFD_GETLK",
    time: "CLOCK_BOOTTIME",
}


def is_called_by_paceline():
    """Only paceline's calls are restricted. Those through psutil are not, since psutil supports macOS itself."""
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(2))]
    if any(frame.f_code.co_name == "_inherited_state" for frame in frames):
        return False  # the tests' fork server, through paceline's patch of ``open``
    packages = [frame.f_globals.get("__name__", "").partition(".")[0] for frame in frames]
    return next((name for name in packages if name not in sys.stdlib_module_names), "") == "paceline" and (
        "psutil" not in packages
    )


def refuse_what_macos_lacks(event, args):
    if event in ("open", "os.listdir", "os.scandir"):
        if str(args[0]).startswith(("/proc", "/sys")) and is_called_by_paceline():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), args[0])
    elif event in ("socket.bind", "socket.connect"):
        if args[1][:1] in ("\0", b"\0") and is_called_by_paceline():
            raise FileNotFoundError(errno.ENOENT, "macOS has no abstract sockets")
    elif event == "os.fork":
        assert not is_called_by_paceline(), "a fork is not safe on macOS"


os.environ["_PACELINE_PORTABLE"] = "1"
for module, names in MISSING.items():
    for name in names.split():
        vars(module).pop(name, None)
        if name in getattr(module, "__all__", ()):
            module.__all__.remove(name)
if not os.environ.get("TEST_LOADERS_FORK"):
    multiprocessing.context._default_context._default_context = multiprocessing.get_context("spawn")
sys.addaudithook(refuse_what_macos_lacks)
