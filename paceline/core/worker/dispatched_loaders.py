"""Shares a loader with ``--data served``: worker 0 reads it for all workers (``batch_dispatcher.py``)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from paceline.core.data.loader import Count, share
from paceline.core.data.loader_iterator import LoaderCalls
from paceline.core.worker.batch_dispatcher import Reader, ServedBatches
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.runtime import WorkerRuntime


def share_served(runtime: WorkerRuntime, loader: Any, index: int, passes: LoaderCalls, count: Count | None) -> Any:
    """Returns a loader that yields this worker's share of the batches. All workers must call this together."""
    assert isinstance(runtime, LocalRuntime), "--data served is for one machine"
    what = f"the batches of loader {index}"
    if runtime.rank:
        _, path = runtime.collectives.ask("served", b"", 1, what)
        served = ServedBatches(loader, index, passes, path.decode(), runtime.rank)
        runtime.closing.callback(served.close)
        return served
    reader = Reader(loader, index, count, lambda rank: replace(runtime.data_shard, rank=rank), seed=runtime.job.seed)
    runtime.collectives.ask("served", reader.path.encode(), 1, what)
    leases = runtime.leases.get(index)
    reader.accept({w: leases.for_worker(w) if leases else None for w in range(1, runtime.job.workers)})
    runtime.closing.callback(reader.join)
    return reader.in_turn(share(loader, index, runtime.data_shard, passes, count, reader.orders))
