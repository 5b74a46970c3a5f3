"""Lets a run under torchrun outlive the coordinator's node, without a shared directory. Runs in the coordinator.

The first rank of every other node connects (``torchrun_node.py``). Before the run, ``fetch_latest_run_from_nodes`` gets
the newest checkpoint that any node has. During the run, a thread copies new checkpoints to the connected node with the
lowest rank.
"""

from __future__ import annotations

import secrets
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from paceline.config import Job
from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.core.checkpoint.host_parts import absent_parts
from paceline.errors import ConfigError, HostError, PacelineError, format_warning
from paceline.network.job_key import JobKey
from paceline.network.listener import Listener
from paceline.starters.copies import run_transfer, saved_runs
from paceline.starters.copies.copy_lag import CopyLag, copy_time_fraction
from paceline.starters.copies.job_identity import JobIdentity
from paceline.starters.copies.received_run import LocalRunPaths, RunCopyStarted
from paceline.starters.copies.run_replication import TransferThrottle
from paceline.starters.copies.run_transfer import (
    FetchRun,
    GetLatestRun,
    LatestRunResponse,
    NodeLostError,
    ProbeSharedDirectory,
    RunTransferLink,
    SharedDirectoryResponse,
)
from paceline.starters.copies.saved_runs import CheckpointSource, SavedRunDescription
from paceline.starters.torchrun.torchrun_node import ReplicationAddress

# The fraction of the time spent on copying checkpoints; the run's last copy ignores this limit.
COPY_TIME_FRACTION = 0.05
CONNECT_TIMEOUT_S = 15.0  # time limit for the other nodes to connect; they are already waiting for the address
# Workers report a step's metrics up to 0.2 s late, so a copy waits this long after its checkpoint.
_METRICS_DELAY_S = 0.5
_MIN_RETRY_DELAY_S = 10.0  # the shortest pause after a copy has failed
_MARKER_FILE_PREFIX = ".shared-"


class ReplicaNodeLinks:
    """The links to ``num_nodes`` other nodes. Listens at ``port``, or at a free port if that is 0 or in use."""

    def __init__(self, job: str, host: str, port: int, key: JobKey | None, num_nodes: int) -> None:
        self._num_expected_nodes = num_nodes
        self._links_changed_condition = threading.Condition()
        self._link_by_rank = dict[int, RunTransferLink]()
        settings = run_transfer.transfer_link_settings(0, job, key, self._register_node_link)
        try:
            self._listener = Listener(settings, host, port if port < 2**16 else 0)
        except HostError:
            self._listener = Listener(settings, host)
        self.address = ReplicationAddress(job, host, self._listener.port)

    def connected_links(self) -> list[RunTransferLink]:
        """Returns the links that have not ended, by rank."""
        with self._links_changed_condition:
            return [link for _, link in sorted(self._link_by_rank.items()) if link.link.end_reason is None]

    def wait_until_connected(self, timeout_s: float) -> int:
        """Waits until all nodes are connected, or until the timeout. Returns the number of missing nodes."""
        with self._links_changed_condition:
            self._links_changed_condition.wait_for(
                lambda: len(self.connected_links()) >= self._num_expected_nodes, timeout_s
            )
            return max(self._num_expected_nodes - len(self.connected_links()), 0)

    @property
    def firewall_hint(self) -> str:
        return f"let the other nodes reach port {self.address.port} of {self.address.host}; PACELINE_PORT chooses it"

    def close(self) -> None:
        self._listener.close_with_all_links(1.0)

    def _register_node_link(self, link: RunTransferLink) -> None:
        with self._links_changed_condition:
            self._link_by_rank[link.link.peer.rank] = link
            self._links_changed_condition.notify_all()


def fetch_latest_run_from_nodes(
    nodes: ReplicaNodeLinks,
    location: LocalRunPaths,
    on_progress: Callable[[], None],
    job: JobIdentity | None = None,
) -> Path | SavedRunDescription | None:
    """Finds the script's newest run on any node. Fetches the run's files and its newest intact checkpoint.

    Returns the directory of the fetched run. If another node reports that the run has finished, returns that run's
    description. Returns None if no other node has anything newer. Calls ``on_progress`` while data arrives. ``job``:
    only runs of this job count; None: all do. Raises HostError, ConfigError, UsageError.
    """
    if missing := nodes.wait_until_connected(CONNECT_TIMEOUT_S):
        what = f"{missing} of the other nodes did not say within {CONNECT_TIMEOUT_S:g} s which checkpoints they have"
        _warn(what, why="the run may continue from an older checkpoint, or start a new run", fix=nodes.firewall_hint)
    links = {link.link.peer.rank: link for link in nodes.connected_links()}
    for link in links.values():
        link.send(GetLatestRun(job))
    runs = {rank: link.receive(LatestRunResponse).run for rank, link in links.items()}
    runs[0] = saved_runs.latest_saved_run(location.runs_directory, location.script_path, job)
    sources = saved_runs.ranked_checkpoint_sources({rank: run for rank, run in runs.items() if run is not None})
    if all(source.rank == 0 for source in sources):
        return None
    damaged = []
    for source in sources:
        if source.checkpoint is None:
            return source.run if source.rank else None
        try:
            if source.rank:
                return _fetch_checkpoint(links[source.rank], source, location, on_progress)
            checkpoints = CheckpointStore(location.runs_directory / source.run.name)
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


def _fetch_checkpoint(
    link: RunTransferLink, source: CheckpointSource, location: LocalRunPaths, on_progress: Callable[[], None]
) -> Path:
    assert source.checkpoint is not None
    sys.stderr.write(f"note: fetching step {source.step} of run {source.run.name!r} from rank {source.rank}\n")
    link.send(FetchRun(source.checkpoint))
    run = link.receive(RunCopyStarted)
    if (run.run_id, run.step) != (source.run.run_id, source.step):
        raise link.abort_and_make_error("it sent another checkpoint than the one that was asked for")
    return run_transfer.receive_run(link, run, location, may_fill_disk=True, on_progress=on_progress)


class CheckpointReplicator:
    """Copies the checkpoints of the run in ``directory`` to another node, in a new thread. A copy that fails causes a
    warning, and never ends the run. ``log`` is called to report the first copy to each node."""

    def __init__(
        self, nodes: ReplicaNodeLinks, directory: Path, log: Callable[[str], None], *, job: Job, is_new: bool
    ) -> None:
        self._replica_node_links = nodes
        self._run_directory = directory.resolve()
        self._log = log
        self._shared_directory_probe_file = self._run_directory / f"{_MARKER_FILE_PREFIX}{secrets.token_hex(8)}"
        # the last copy: the link to the receiving node, and the checkpoint's name
        self._last_copied_link_and_checkpoint: tuple[RunTransferLink, str | None] | None = None
        self._has_had_checkpoint = not is_new  # True once the run has had a checkpoint
        self._has_warned_of_copy_failure = False
        self._is_directory_shared = False
        self._stop_requested = threading.Event()
        self._throttle = TransferThrottle(copy_time_fraction(job, COPY_TIME_FRACTION))
        self._lag = CopyLag(directory, "the next node") if job.is_ddp_script else None
        with suppress(OSError):  # ignores a full disk, on which no checkpoint can be written either
            for stale_marker in self._run_directory.glob(f"{_MARKER_FILE_PREFIX}*"):
                stale_marker.unlink()
            self._shared_directory_probe_file.touch()
            if is_new:
                (self._run_directory / saved_runs.RUN_ID_FILE).write_text(secrets.token_hex(16), encoding="utf-8")
        self._thread = threading.Thread(target=self._replication_loop, name="paceline-copies", daemon=True)
        self._thread.start()

    def warn_if_copy_lags(self) -> None:
        if self._lag is not None and not self._is_directory_shared and (warning := self._lag.take_warning()):
            self._log(warning)

    def close(self) -> None:
        """Sends the last checkpoint, or the finished run, to another node. Blocks until that is done or Ctrl-C is
        pressed."""
        self._stop_requested.set()
        with suppress(KeyboardInterrupt):
            self._thread.join()
        with suppress(OSError):
            self._shared_directory_probe_file.unlink()

    def _replication_loop(self) -> None:
        # checks early for a shared directory, so that the other nodes need not wait for a last copy
        with suppress(PacelineError):
            self._is_directory_shared = any(
                map(self._probe_shared_directory, self._replica_node_links.connected_links()[:1])
            )
        pause_s = 0.0
        is_last = False
        while not (self._is_directory_shared or is_last):
            self._stop_requested.wait(pause_s)
            latest_seen = self._checkpoint_names()[-1:]
            is_last = self._stop_requested.wait(_METRICS_DELAY_S)
            try:
                if latest_seen or is_last:
                    present = self._checkpoint_names()
                    chosen = latest_seen if not is_last and latest_seen[0] in present else present[-1:]
                    self._send_checkpoint_to_replica(next(iter(chosen), None), is_last=is_last)
                min_pause_s = 0.0
            except PacelineError as error:
                min_pause_s = _MIN_RETRY_DELAY_S
                if not self._has_warned_of_copy_failure:
                    self._has_warned_of_copy_failure = True
                    fix = "" if isinstance(error, NodeLostError) else error.fix
                    _warn("the newest checkpoint is only on this node", why=error.what, fix=fix)
            pause_s = max(self._throttle.next_transfer_time_s - time.monotonic(), min_pause_s)
        self._replica_node_links.close()

    def _checkpoint_names(self) -> list[str]:
        with suppress(HostError):  # ignored here: the launcher reports the error when it saves a checkpoint
            paths = CheckpointStore(self._run_directory).list_checkpoint_paths()
            return [path.name for path in paths if not absent_parts(path)]  # a job may continue on other nodes
        return []

    def _send_checkpoint_to_replica(self, latest: str | None, *, is_last: bool) -> None:
        self._has_had_checkpoint = self._has_had_checkpoint or latest is not None
        is_done = is_last and saved_runs.read_final_step_if_done(self._run_directory) is not None
        if not (self._has_had_checkpoint and (latest or is_done)):
            return
        link = next(iter(self._replica_node_links.connected_links()), None)
        if link is None:
            if is_done or (
                self._last_copied_link_and_checkpoint is not None and self._last_copied_link_and_checkpoint[1] == latest
            ):
                return  # no progress can be lost: the run is done, or this checkpoint was copied before
            raise HostError("no other node is connected", fix=self._replica_node_links.firewall_hint)
        if (link, latest) == self._last_copied_link_and_checkpoint and not is_done:
            return
        # Check again for a shared directory: on a network file system, a new directory may appear with a delay.
        self._is_directory_shared = self._probe_shared_directory(link)
        if self._is_directory_shared:
            return
        start_s = time.monotonic()
        try:
            run_transfer.send_run(link, self._run_directory, latest)
        finally:
            self._throttle.record_transfer(start_s, time.monotonic())
        if (
            latest
            and not is_done
            and (
                self._last_copied_link_and_checkpoint is None
                or self._last_copied_link_and_checkpoint[0] is not link
                or is_last
            )
        ):
            self._log(
                f"the node of rank {link.link.peer.rank} has a copy of step {saved_runs.parse_checkpoint_step(latest)}"
            )
        self._last_copied_link_and_checkpoint = (link, latest)
        self._has_warned_of_copy_failure = False
        if self._lag is not None and latest:
            self._lag.copied_step = saved_runs.parse_checkpoint_step(latest)

    def _probe_shared_directory(self, link: RunTransferLink) -> bool:
        link.send(ProbeSharedDirectory(self._run_directory.name, self._shared_directory_probe_file.name))
        return link.receive(SharedDirectoryResponse).is_shared


def _warn(what: str, *, why: str = "", fix: str = "") -> None:
    sys.stderr.write(format_warning(what, why=why, fix=fix) + "\n")
