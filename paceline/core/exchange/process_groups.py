"""Creates ``torch.distributed`` process groups for the workers of a step, all-reduces in them, and closes them.

gloo works on the CPU: when a worker dies its connections close, and the collectives of the others raise an error. NCCL
works between GPUs: a collective with a dead worker never ends, so the others abort it when they learn of the death.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta
from pathlib import Path
from threading import Timer
from typing import Any, NamedTuple
from zlib import crc32

import torch

from paceline.errors import ConfigError

distributed: Any = torch.distributed  # typed as Any because torch's type stubs lack some of the names used here
_left: list[_Group] = []  # closed gloo groups, kept alive until their pending collectives end
BACKENDS = ("gloo", "nccl")
_FORM_S = 10.0
_NCCL_S = 30  # time limit in seconds to create an NCCL group; long, since NCCL first loads its kernels
_HANG_S = 60  # a worker kills itself if NCCL takes more seconds than this to create or close a group
# Time limit in seconds for gloo's collectives: they cannot be aborted, and a dead worker may never answer.
_COLLECTIVE_S = 1800.0
_ALIVE_S = 0.1  # seconds between two checks whether another worker has died, while gloo averages
_LOOK_S = 50e-6  # seconds between two checks whether an NCCL collective is done
# Environment variables that torch 2.13 and NCCL 2.30 read when they create a group. The user's own values win.
_NCCL_VARIABLES = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",  # else torch ends the whole process when a collective fails
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",  # else a thread of torch reads the group's file every second
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0",  # else closing a group takes a minute after an error
    "TORCH_NCCL_NONBLOCKING_TIMEOUT": str(_NCCL_S),
    "NCCL_SOCKET_IFNAME": "lo",  # use loopback: all workers of a group are on this machine
    "NCCL_LAUNCH_ORDER_IMPLICIT": "1",  # else kernels of two groups, for two optimizers, may wait for each other
}


class ReduceBackend(NamedTuple):
    """How the gradients of an optimizer are averaged."""

    groups: str = ""  # backend of the process groups that average them; "" for shared memory
    reason: str = ""  # why NCCL is not used, such as "no NCCL: 1 GPU for 2 workers"; "" if there is nothing to explain


def way_of(
    parameters: Sequence[torch.Tensor], workers: int, count: Callable[[str], int], obstacle: str = ""
) -> ReduceBackend:
    """Chooses whether NCCL, gloo or shared memory averages the gradients of these parameters. Raises ConfigError.

    ``count``: a collective call that takes a string from each worker (its GPU's UUID) and returns the number of
    distinct ones. ``obstacle``: a reason why process groups cannot be used, or "".
    """
    on_gpu = [parameter for parameter in parameters if parameter.is_cuda]
    gpus = len(on_gpu[:1])
    may_use_nccl = workers > 1 and not obstacle and os.environ.get("PACELINE_GROUPS", "") in ("", "nccl")
    if may_use_nccl and torch.cuda.device_count():  # ``count`` is collective, so workers on the CPU call it, too
        # Count distinct GPUs by UUID: each worker may see only its own GPU, or all workers may use the first one.
        gpus = count(str(torch.cuda.get_device_properties(on_gpu[0].device).uuid) if on_gpu else "")
    if on_gpu and len(on_gpu) < len(parameters):
        obstacle = obstacle or "some parameters are on the CPU"
    return choose_way(workers, gpus if on_gpu else 0, obstacle)


def choose_way(workers: int, gpus: int, obstacle: str = "") -> ReduceBackend:
    """Chooses NCCL, gloo or shared memory for ``workers`` workers on ``gpus`` GPUs (0: the model is on the CPU).

    The environment variable PACELINE_GROUPS decides: gloo, nccl or off. Without it, NCCL is used if each worker has a
    GPU of its own.
    """
    asked = os.environ.get("PACELINE_GROUPS", "")
    if asked not in ("", "off", *BACKENDS):
        raise ConfigError(
            f"PACELINE_GROUPS={asked} is not known", fix="PACELINE_GROUPS=gloo, nccl, or off for shared memory"
        )
    if not (asked or gpus):
        return ReduceBackend()
    if asked == "off":
        obstacle = "PACELINE_GROUPS=off"
    # NCCL 2.30 and later can run several ranks on one GPU if this variable is set.
    may_share = asked == "nccl" and gpus and os.environ.get("NCCL_MULTI_RANK_GPU_ENABLE") == "1"
    if not obstacle and asked != "gloo" and workers > gpus and not may_share:
        if asked == "nccl":
            raise ConfigError(
                f"PACELINE_GROUPS=nccl needs the model on a GPU, and {workers} GPUs for {workers} workers",
                why="NCCL refuses two workers on one GPU",
                fix="PACELINE_GROUPS=off, or fewer workers: --workers N",
            )
        obstacle = f"{gpus} GPU{'s' * (gpus > 1)} for {workers} workers"
    if obstacle:
        return ReduceBackend("", f"no {'gloo' if asked == 'gloo' else 'NCCL'}: {obstacle}")
    return ReduceBackend(asked or "nccl")


class _Group:
    def __init__(self, formed: Any) -> None:
        self.formed = formed
        self.works: list[Any] = []  # collectives that were started, and not waited for
        self.is_used = False  # True after the first collective, in which NCCL connects the group's members

    def start(self, tensors: Iterable[torch.Tensor]) -> None:
        for tensor in tensors:
            self.works.append(self.formed.allreduce([tensor]))
            self.is_used = True

    @property
    def is_busy(self) -> bool:
        return not all(work.is_completed() for work in self.works)


class PeerLeft(RuntimeError):
    """Raised if another worker has died or failed before the process group was created."""


class ProcessGroups:
    """This worker's process groups, by name. ``path``: prefix of the files through which a group's members connect."""

    def __init__(self, backend: str, path: Path, rank: int) -> None:
        self._backend, self._path, self._rank = backend, path, rank
        self._groups: dict[str, _Group] = {}
        self._device: Any = None
        self._files: dict[str, Path] = {}  # group name -> its rendezvous file (``FileStore``)

    def has(self, name: str) -> bool:
        return name in self._groups

    def get(self, members: tuple[int, ...], name: str, meet: Callable[[], bool]) -> _Group:
        """Returns the process group ``name``, and creates it if needed. Raises RuntimeError.

        ``meet`` is a barrier for all ``members`` before the creation; it returns False if one of them has died.
        """
        if name not in self._groups:
            if not meet():
                raise PeerLeft("a worker has died before the process group was formed")
            path = self._path.with_name(f"{self._path.name}-{crc32(name.encode())}")
            self._files[name] = path
            store = distributed.FileStore(str(path), len(members))
            store.set_timeout(timedelta(seconds=_NCCL_S))
            form = self._form_nccl if self._backend == "nccl" else self._form_gloo
            self._groups[name] = _Group(form(store, members.index(self._rank), len(members)))
        return self._groups[name]

    def _form_gloo(self, store: Any, rank: int, size: int) -> Any:
        self._device = self._device or distributed.ProcessGroupGloo.create_device(hostname="127.0.0.1")
        options = distributed.ProcessGroupGloo._Options()
        options._devices, options._timeout = [self._device], timedelta(seconds=_FORM_S)
        formed = distributed.ProcessGroupGloo(store, rank, size, options)
        formed._set_default_timeout(timedelta(seconds=_COLLECTIVE_S))
        return formed

    def _form_nccl(self, store: Any, rank: int, size: int) -> Any:
        for name, value in _NCCL_VARIABLES.items():
            os.environ.setdefault(name, value)
        options = distributed.ProcessGroupNCCL.Options()
        # In non-blocking mode, torch stops waiting for a worker that dies while the group is created. Older versions
        # may hang in this mode: two of their threads ask NCCL for errors at the same time (pytorch#169484).
        if torch.__version__ >= "2.11":
            options.config.blocking = 0
        options._timeout = timedelta(days=1)  # in effect no timeout: the group is aborted when a worker dies
        return distributed.ProcessGroupNCCL(store, rank, size, options)

    def start(self, name: str, tensor: torch.Tensor) -> None:
        """Begins to replace a tensor by its sum over the group. Returns at once; ``sum`` waits for the result."""
        self._groups[name].start([tensor])

    def sum(self, group: _Group, tensors: Sequence[torch.Tensor], has_failed: Callable[[], bool]) -> None:
        """All-reduces (sums) the tensors in place, and also waits for those of ``start``. Raises RuntimeError.

        ``has_failed``: returns True when another member has died or given up.
        """
        with self._limited("formed") if self._backend == "nccl" and not group.is_used else nullcontext():
            group.start(tensors)
        while self._backend == "nccl" and group.is_busy:
            _check(has_failed)
            time.sleep(_LOOK_S)
        while group.works:
            try:
                group.works[0].wait(timedelta(seconds=_ALIVE_S))
            except RuntimeError:
                if group.works[0].is_completed():
                    group.works[0].wait()  # raises the error if the collective has failed
                else:
                    _check(has_failed)
                    continue
            del group.works[0]
        # Keep NCCL's rendezvous files: without them, closing a group hangs if TORCH_NCCL_DUMP_ON_TIMEOUT is set.
        if self._backend != "nccl":
            self._remove_files(list(self._files))

    def drop(self, name: str = "") -> None:
        """Leaves the group of this name, or all, so that collectives still running in other workers fail."""
        names = [known for known in self._files | self._groups if name in ("", known)]
        groups = [self._groups.pop(known) for known in names if known in self._groups]
        if self._backend == "nccl":
            with self._limited("closed"):
                while groups:
                    with suppress(RuntimeError):
                        groups.pop().formed.abort()
        else:
            _left.extend(groups)
        # Keep busy gloo groups alive: when torch deletes one, it waits for its collectives while holding the GIL.
        _left[:] = [group for group in _left if group.is_busy]
        self._remove_files(names)

    @contextmanager
    def _limited(self, what: str) -> Iterator[None]:
        """Kills this process if NCCL hangs inside the ``with`` block. The launcher then starts a replacement."""

        def end() -> None:
            sys.stderr.write(f"worker {self._rank} ends itself: NCCL has not {what} a process group in {_HANG_S} s\n")
            sys.stderr.flush()
            os.kill(os.getpid(), signal.SIGKILL)

        timer = Timer(_HANG_S, end)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def _remove_files(self, names: Sequence[str]) -> None:
        for name in names:
            if path := self._files.pop(name, None):
                path.unlink(missing_ok=True)


def _check(has_failed: Callable[[], bool]) -> None:
    if has_failed():
        raise RuntimeError("another worker has died")  # the caller closes all groups, which ends the all-reduce
