"""Lets a run under torchrun outlive the coordinator's node, without a shared folder. Runs in the coordinator.

The first rank of every other node connects (``torchrun_node.py``). Before the run, ``fetch_newest`` gets the newest
checkpoint that any node has. During the run, a thread copies new checkpoints to the connected node of the lowest rank.
"""

from __future__ import annotations

import secrets
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.errors import ConfigError, HostError, PacelineError, warning
from paceline.network.job_key import JobKey
from paceline.network.listener import Listener
from paceline.starters.copies import run_transfer, saved_runs
from paceline.starters.copies.received_run import Place, RunContents
from paceline.starters.copies.run_transfer import FetchRun, Has, NodeLost, ProbeDirectory, RunLink, Sees, WhichRuns
from paceline.starters.copies.saved_runs import SavedRun, Source
from paceline.starters.torchrun.torchrun_node import CopiesAddress

NETWORK_SHARE = 0.05  # the fraction of the time spent on copying checkpoints; the run's last copy ignores this limit
CONNECT_S = 15.0  # time limit for the other nodes to connect; they are already waiting for the address
_METRICS_S = 0.5  # workers report a step's metrics up to 0.2 s late, so a copy waits this long after its checkpoint
_AGAIN_S = 10.0  # the shortest pause after a copy has failed
_MARKER = ".shared-"


class OtherNodes:
    """The links to ``count`` other nodes. Listens at ``port``, or at a free port if that is 0 or in use."""

    def __init__(self, job: str, host: str, port: int, key: JobKey | None, count: int) -> None:
        self._count, self._changed, self._links = count, threading.Condition(), dict[int, RunLink]()
        settings = run_transfer.link_settings(0, job, key, self._add)
        try:
            self._listener = Listener(settings, host, port if port < 2**16 else 0)
        except HostError:
            self._listener = Listener(settings, host)
        self.address = CopiesAddress(job, host, self._listener.port)

    def connected(self) -> list[RunLink]:
        """Returns the links that have not ended, by rank."""
        with self._changed:
            return [link for _, link in sorted(self._links.items()) if link.link.ended is None]

    def await_all(self, timeout_s: float) -> int:
        """Waits until all nodes are connected, and returns how many are not."""
        with self._changed:
            self._changed.wait_for(lambda: len(self.connected()) >= self._count, timeout_s)
            return max(self._count - len(self.connected()), 0)

    @property
    def fix(self) -> str:
        return f"let the other nodes reach port {self.address.port} of {self.address.host}; PACELINE_PORT chooses it"

    def close(self) -> None:
        self._listener.close_all(1.0)

    def _add(self, link: RunLink) -> None:
        with self._changed:
            self._links[link.link.peer.rank] = link
            self._changed.notify_all()


def fetch_newest(
    nodes: OtherNodes, place: Place, progress: Callable[[], None], args: tuple[str, ...] | None = None
) -> Path | SavedRun | None:
    """Finds the script's newest run on any node. Fetches the run's files and its newest intact checkpoint.

    Returns the directory of the fetched run. If another node reports that the run has finished, returns that run's
    description. Returns None if no other node has anything newer. Calls ``progress`` while data arrives. ``args``:
    only runs with these arguments count; None: all do. Raises HostError, ConfigError, UsageError.
    """
    if missing := nodes.await_all(CONNECT_S):
        what = f"{missing} of the other nodes did not say within {CONNECT_S:g} s which checkpoints they have"
        _warn(what, why="the run may continue from an older checkpoint, or begin anew", fix=nodes.fix)
    links = {link.link.peer.rank: link for link in nodes.connected()}
    for link in links.values():
        link.send(WhichRuns(args))
    runs = {rank: link.receive(Has).run for rank, link in links.items()}
    runs[0] = saved_runs.newest_run(place.directory, place.script, args)
    sources = saved_runs.sources({rank: run for rank, run in runs.items() if run is not None})
    if all(source.rank == 0 for source in sources):
        return None
    damaged = []
    for source in sources:
        if source.checkpoint is None:
            return source.run if source.rank else None
        try:
            if source.rank:
                return _fetch(links[source.rank], source, place, progress)
            checkpoints = Checkpoints(place.directory / source.run.name)
            checkpoints.load(checkpoints.directory / source.checkpoint)
            return None
        except ConfigError as error:
            damaged.append(f"{source.checkpoint} on the node of rank {source.rank}")
            _warn(f"{damaged[-1]} is skipped", why=error.what)
    raise ConfigError(
        f"no node has an intact checkpoint of run {sources[0].run.name!r}",
        why=f"damaged are {', '.join(damaged)}",
        fix="restore a checkpoint from a backup, or start a new run: unset PACELINE_RESUME",
    )


def _fetch(link: RunLink, source: Source, place: Place, progress: Callable[[], None]) -> Path:
    assert source.checkpoint is not None
    sys.stderr.write(f"note: fetching step {source.step} of run {source.run.name!r} from rank {source.rank}\n")
    link.send(FetchRun(source.checkpoint))
    run = link.receive(RunContents)
    if (run.id, run.checkpoint) != (source.run.id, source.checkpoint):
        raise link.lost("it sent another checkpoint than the one that was asked for")
    return run_transfer.receive_run(link, run, place, progress=progress)


class Copier:
    """Copies the checkpoints of the run in ``directory`` to another node, in a new thread. A copy that fails causes a
    warning, and never ends the run. ``say``: tells the user of the first copy to a node."""

    def __init__(self, nodes: OtherNodes, directory: Path, say: Callable[[str], None], *, is_new: bool) -> None:
        self._nodes, self._directory, self._say = nodes, directory.resolve(), say
        self._marker = self._directory / f"{_MARKER}{secrets.token_hex(8)}"
        # the last copy: the link to the receiving node, and the checkpoint's name
        self._copied: tuple[RunLink, str | None] | None = None
        self._has_saved = not is_new  # True once the run has had a checkpoint
        self._has_warned = self._is_shared = False
        self._ending = threading.Event()
        with suppress(OSError):  # ignores a full disk, on which no checkpoint can be written either
            for left in self._directory.glob(f"{_MARKER}*"):
                left.unlink()
            self._marker.touch()
            if is_new:
                (self._directory / saved_runs.ID).write_text(secrets.token_hex(16))
        self._thread = threading.Thread(target=self._run, name="paceline-copies", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Sends another node the last checkpoint, or the finished run, and waits for that. Ctrl-C ends the wait."""
        self._ending.set()
        with suppress(KeyboardInterrupt):
            self._thread.join()
        with suppress(OSError):
            self._marker.unlink()

    def _run(self) -> None:
        # checks early for a shared folder, so that the other nodes need not wait for a last copy
        with suppress(PacelineError):
            self._is_shared = any(map(self._shares_directory, self._nodes.connected()[:1]))
        pause_s, is_last = 0.0, False
        while not (self._is_shared or is_last):
            self._ending.wait(pause_s)
            seen = self._checkpoints()[-1:]
            is_last = self._ending.wait(_METRICS_S)
            began_s = time.monotonic()
            try:
                if seen or is_last:
                    present = self._checkpoints()
                    chosen = seen if not is_last and seen[0] in present else present[-1:]
                    self._copy(next(iter(chosen), None), is_last=is_last)
                least_s = 0.0
            except PacelineError as error:
                least_s = _AGAIN_S
                if not self._has_warned:
                    self._has_warned = True
                    fix = "" if isinstance(error, NodeLost) else error.fix
                    _warn("the newest checkpoint is only on this node", why=error.what, fix=fix)
            pause_s = pause_after(time.monotonic() - began_s, least_s)
        self._nodes.close()

    def _checkpoints(self) -> list[str]:
        with suppress(HostError):  # ignored here: the launcher reports the error when it saves a checkpoint
            return [path.name for path in Checkpoints(self._directory).paths()]
        return []

    def _copy(self, newest: str | None, *, is_last: bool) -> None:
        self._has_saved = self._has_saved or newest is not None
        is_done = is_last and saved_runs.done_steps(self._directory) is not None
        if not (self._has_saved and (newest or is_done)):
            return
        link = next(iter(self._nodes.connected()), None)
        if link is None:
            if is_done or (self._copied is not None and self._copied[1] == newest):
                return  # no progress can be lost: the run is done, or this checkpoint was copied before
            raise HostError("no other node is connected", fix=self._nodes.fix)
        if (link, newest) == self._copied and not is_done:
            return
        # checks again for a shared folder: a file server may show a new folder late
        self._is_shared = self._shares_directory(link)
        if self._is_shared:
            return
        run_transfer.send_run(link, self._directory, newest)
        if newest and not is_done and (self._copied is None or self._copied[0] is not link or is_last):
            self._say(f"the node of rank {link.link.peer.rank} has a copy of step {saved_runs.step_of(newest)}")
        self._copied, self._has_warned = (link, newest), False

    def _shares_directory(self, link: RunLink) -> bool:
        link.send(ProbeDirectory(self._directory.name, self._marker.name))
        return link.receive(Sees).is_shared


def pause_after(copy_s: float, least_s: float) -> float:
    """Returns how long to wait after a copy that took ``copy_s``, so that copies take NETWORK_SHARE of the time."""
    return max(copy_s * (1 / NETWORK_SHARE - 1), least_s)


def _warn(what: str, *, why: str = "", fix: str = "") -> None:
    sys.stderr.write(warning(what, why=why, fix=fix) + "\n")
