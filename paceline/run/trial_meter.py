"""A worker's part of the trial run of ``--pace auto``: measures its link and its first steps.

The coordinator ends the trial once all workers have reported enough (``cli/commands/auto_pace.py``).
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Any, NoReturn
from zlib import crc32

import msgspec
import numpy as np
import torch
from torch.utils.data import IterableDataset

from paceline.core.data.batch_sharder import BatchSharder, loader_batch_size
from paceline.core.epochs.batch_sizes import have_batch_norm
from paceline.core.memory.reduce_buffer import ReduceValues
from paceline.core.params.average import ACCUMULATION_DTYPES
from paceline.core.patches import patch_list
from paceline.core.process.sandboxed_run import disable_trackers
from paceline.core.process.user_traceback import is_called_by_script
from paceline.core.restart.created_directories import is_cache_path
from paceline.core.worker.extension import Extension
from paceline.core.worker.scalar_allreduce import ReduceRequest
from paceline.core.worker.worker import Worker
from paceline.errors import HostError
from paceline.hosts.allreduce.mirror import arithmetic_fingerprint
from paceline.hosts.remote.link_probe import measure_link, time_probe
from paceline.hosts.remote.remote_runtime import RemoteRuntime
from paceline.protocol.hosts.trial_reports import MAX_TIMED_STEPS, TRIAL_NOTICE_KIND, WorkerTrialReport
from paceline.system.host_identity import host_id

_POLL_INTERVAL_S = 0.1


class TrialMeter(Extension):
    def __init__(self, worker: Worker) -> None:
        """Measures the links. Blocks until all workers have done so."""
        self._worker = worker
        self._runtime = worker.runtime
        self._client = worker.runtime.client if isinstance(worker.runtime, RemoteRuntime) else None
        self._thread_id = threading.get_native_id()
        self._report = WorkerTrialReport(worker.rank, worker.runtime.num_workers, host_id())
        self._report.arithmetic = arithmetic_fingerprint()
        self._has_resizable_batches = False
        self._timed_optimizer: int | None = None  # the index of the first optimizer that has taken a step
        self._sizes_by_optimizer: dict[int, tuple[int, int, int]] = {}  # bytes of float32, of 16 bits, and others
        self._compute_s = 0.0
        self._timer_start_s = time.perf_counter()
        disable_trackers()
        self._measure_links_in_turn()
        for name in ("save", "serialize_file"):
            patch_list.TRIAL_END.wrap(name, self._stop_before_save)
        patch_list.TRIAL_END.wrap("mkdir", self._stop_before_mkdir)

    def _measure_links_in_turn(self) -> None:
        """Measures one host at a time, since all share the coordinator's link."""
        rank = self._worker.rank
        keys = np.zeros(self._worker.job.worker_limit, np.int64)
        keys[rank] = 0 if self._client is None else 1 + crc32(host_id().encode())
        request = ReduceRequest(0, "the measurement of links", ReduceValues(keys, np.zeros(0)), is_training=False)
        key_by_rank = self._runtime.all_reduce_sum(request).integers.tolist()
        for key in filter(None, dict.fromkeys(key_by_rank)):
            if self._client is not None and key_by_rank.index(key) == rank:
                self._report.link = measure_link(self._client)
            self._runtime.barrier()

    def before_epoch(self, loader: BatchSharder) -> None:
        if self._timed_optimizer is None:
            original = loader.original_loader
            has_batches = loader_batch_size(original) > 1
            self._has_resizable_batches = has_batches and not isinstance(original.dataset, IterableDataset)

    def before_grad_norm(self, index: int) -> None:
        self._add_elapsed_time()

    def after_grad_norm(self, index: int) -> None:
        self._timer_start_s = time.perf_counter()

    def send_gradients(self, index: int, *, skip_gradient: bool) -> None:
        self._add_elapsed_time()
        compressible_bytes = 0
        half_precision_bytes = 0
        other_bytes = 0
        for parameter in self._worker.dist_optimizers[index].parameters:
            self._report.is_on_cpu &= parameter.is_cpu
            if (gradient := parameter.grad) is not None and gradient.is_sparse:
                self._report.has_sparse_gradients = True
                other_bytes += min(gradient._values().nbytes, parameter.nbytes)
            elif parameter.dtype == torch.float32:
                compressible_bytes += parameter.nbytes
            elif parameter.dtype in ACCUMULATION_DTYPES:
                half_precision_bytes += parameter.nbytes
            else:
                other_bytes += parameter.nbytes
        self._sizes_by_optimizer[index] = compressible_bytes, half_precision_bytes, other_bytes

    def after_step(self, index: int, gradient_weights: dict[int, float]) -> None:
        if not self._worker.job.pace.sends_gradients:  # a local step is all computing
            self._add_elapsed_time()
        if self._timed_optimizer is None:
            self._timed_optimizer = index
        elif index == self._timed_optimizer:
            self._report_step()
        if index == self._timed_optimizer:
            self._compute_s = 0.0
        self._timer_start_s = time.perf_counter()

    def _add_elapsed_time(self) -> None:
        if torch.cuda.is_initialized():
            torch.cuda.synchronize()
        start_s, self._timer_start_s = self._timer_start_s, time.perf_counter()
        self._compute_s += self._timer_start_s - start_s

    def _report_step(self) -> None:
        report = self._report
        report.step_times_s.append(self._compute_s)
        sizes = map(sum, zip(*self._sizes_by_optimizer.values(), strict=True))
        report.compressible_bytes, report.half_precision_bytes, report.other_bytes = sizes
        if isinstance(self._runtime, RemoteRuntime):
            report.route = self._runtime.state.groups.first.route
        report.can_balance = self._has_resizable_batches and not have_batch_norm(self._worker.script_loops.models)
        if len(report.step_times_s) >= MAX_TIMED_STEPS:
            self._stop_script()
        self._send_report()

    def _send_report(self) -> None:
        self._runtime.show_notice(msgspec.json.encode(self._report).decode(), TRIAL_NOTICE_KIND)
        if self._client is not None:
            time_probe(self._client)

    @property
    def _is_training_in_this_thread(self) -> bool:
        return self._timed_optimizer is not None and threading.get_native_id() == self._thread_id

    def _stop_before_save(self, save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._is_training_in_this_thread and is_called_by_script():
            self._stop_script()
        return save(*args, **kwargs)

    def _stop_before_mkdir(self, mkdir: Callable[..., None], /, path: Any, *args: Any, **kwargs: Any) -> None:
        is_new = not os.path.exists(path) and not is_cache_path(os.path.abspath(os.fsdecode(path)))
        if is_new and self._is_training_in_this_thread and is_called_by_script():
            self._stop_script()
        mkdir(path, *args, **kwargs)

    def _stop_script(self) -> NoReturn:
        """Waits until the coordinator ends the trial. The repeated reports let it see that time passes."""
        self._report.has_stopped = True
        deadline_s = time.monotonic() + self._worker.job.hang_timeout
        while time.monotonic() < deadline_s:
            self._send_report()
            time.sleep(_POLL_INTERVAL_S)
        raise HostError("the coordinator has not ended the trial run")
