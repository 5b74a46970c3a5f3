"""The zygote: a process with torch imported, from which workers and servers are forked.

``import torch`` takes over two seconds on busy cores, a fork milliseconds. The zygote must have one thread and must not
use CUDA: neither survives a fork.
"""

from __future__ import annotations

import gc
import importlib
import os
import select
import signal
import socket

from paceline.core.memory.channel import Channel, Closed
from paceline.core.process import lazy_dynamo
from paceline.core.process.sandboxed_run import enter
from paceline.core.process.script_signals import SENT_BEFORE_THE_END
from paceline.core.process.standard_input import StandardInput
from paceline.protocol import messages
from paceline.system import allocator
from paceline.system.prctl import die_with, name_process


def main(descriptor: int, parent: int) -> None:
    """Forks a process for each request that the launcher sends over the socket ``descriptor``. When the launcher closes
    the socket, kills all forked processes and exits. ``parent``: the launcher's process ID."""
    enter()
    die_with(parent)
    name_process("paceline:zygote")
    allocator.forget(os.environ)
    # The launcher handles these signals.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, *SENT_BEFORE_THE_END):
        signal.signal(number, signal.SIG_IGN)
    channel = Channel(socket.socket(fileno=descriptor))
    given = StandardInput()
    gc.disable()  # makes the imports a sixth faster
    versions = _import_everything()
    gc.freeze()  # keeps the collector from writing to memory that forked processes share
    gc.enable()
    wake = _wake_on_child_exit()
    children: dict[int, tuple[str, int]] = {}
    poll = select.poll()  # select.select() fails for file descriptors above 1023
    poll.register(channel, select.POLLIN)
    poll.register(wake, select.POLLIN)
    try:
        channel.send(messages.ForkserverReady(versions))
        while True:
            ready = {fd for fd, _ in poll.poll()}
            if wake in ready:
                os.read(wake, 4096)
                _report_exits(channel, children)
            if channel.fileno() in ready:
                for message, descriptors in channel.drain():
                    if isinstance(message, messages.Fork):
                        _fork(channel, message, descriptors, children, given)
                        for descriptor in descriptors:
                            os.close(descriptor)
    except Closed:
        pass
    for pid in children:
        os.kill(pid, signal.SIGKILL)
    os._exit(0)  # sys.exit() would take 0.25 s, as torch is imported


def _import_everything() -> dict[str, str]:
    import platform

    import numpy
    import torch

    from paceline import __version__

    lazy_dynamo.put_off()
    importlib.import_module("paceline.run.initialization")  # imported here once, not by each worker

    # An optimizer's first step imports more torch modules. Take one step here, so that forked processes inherit them.
    torch.set_num_threads(1)
    parameter = torch.zeros(1)
    parameter.grad = torch.zeros(1)
    torch.optim.SGD([parameter]).step()

    return {
        "paceline": __version__,
        "torch": str(torch.__version__),
        "numpy": str(numpy.__version__),
        "python": platform.python_version(),
    }


def _wake_on_child_exit() -> int:
    """Returns a descriptor that becomes readable when a child process has ended."""
    readable, writable = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(writable, warn_on_full_buffer=False)
    return readable


def _report_exits(channel: Channel, children: dict[int, tuple[str, int]]) -> None:
    while children:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:
            return
        if pid in children:
            role, rank = children.pop(pid)
            channel.send(messages.Exited(role, rank, pid, os.waitstatus_to_exitcode(status)))


def _fork(
    channel: Channel,
    order: messages.Fork,
    descriptors: tuple[int, ...],
    children: dict[int, tuple[str, int]],
    given: StandardInput,
) -> None:
    forkserver = os.getpid()
    its, the_launchers = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    pid = os.fork()
    if pid == 0:
        from paceline.core.launcher import forked_process

        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        channel.close()
        the_launchers.close()
        forked_process.main(order.role, order.rank, order.setup, (its.detach(), *descriptors), forkserver, given)
        raise AssertionError("a forked process came back")
    children[pid] = (order.role, order.rank)
    channel.send(messages.Forked(order.role, order.rank, pid), (the_launchers.fileno(),))
    its.close()
    the_launchers.close()
