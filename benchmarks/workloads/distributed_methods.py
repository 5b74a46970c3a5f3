"""The lines that each library adds to a training script."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn, optim
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.utils.data import DataLoader, TensorDataset

import paceline
from benchmarks.harness.trials import Trial
from benchmarks.workloads.recipes import trained_parameters

_LIGHTHOUSE_PORT = 29510


class Parts(NamedTuple):
    model: nn.Module
    optimizer: optim.Optimizer
    scheduler: optim.lr_scheduler.LRScheduler
    samples: Tensor  # of all workers, in random order
    validation_samples: Tensor


class Replica(NamedTuple):
    """What one worker trains and evaluates with."""

    rank: int
    model: nn.Module
    loader: Iterable[Any]
    validation_loader: Iterable[Any]
    mean_over_workers: Callable[[float], float]
    count_run_steps: Callable[[], int] = int


type _Prepared = Iterator[Replica]


@contextmanager
def _alone(trial: Trial, parts: Parts) -> _Prepared:
    yield Replica(0, parts.model, *_make_loaders(trial, parts, slice(None)), float)


@contextmanager
def _paceline(trial: Trial, parts: Parts) -> _Prepared:
    run = paceline.init()
    loaders = _make_loaders(trial, parts, slice(None))
    model, _, _, loader, validation_loader = run.wrap(parts.model, parts.optimizer, parts.scheduler, *loaders)
    yield Replica(run.rank, model, loader, validation_loader, run.mean, lambda: run.step)


@contextmanager
def _ddp(trial: Trial, parts: Parts) -> _Prepared:
    dist.init_process_group("gloo")
    rank = dict(trial.method.options).get("rank")
    # All workers have the same seed. With several buckets, the hook of torch 2.13 starts gloo's all-reduces in another
    # order on each rank.
    replica = nn.parallel.DistributedDataParallel(parts.model, init_sync=False, bucket_cap_mb=10**6 if rank else None)
    if rank:
        state = PowerSGDState(None, matrix_approximation_rank=int(rank), start_powerSGD_iter=2)
        replica.register_comm_hook(state, powerSGD_hook)
    dist.barrier()
    yield _make_replica(replica, trial, parts)
    dist.barrier()


@contextmanager
def _diloco(trial: Trial, parts: Parts) -> _Prepared:
    """Streaming DiLoCo of torchft 0.2.0. Each host is a replica group, and the first runs the lighthouse."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    options = {name: float(value) for name, value in trial.method.options}
    dist.init_process_group("gloo")
    num_hosts, address = dist.get_world_size(), os.environ["HOST_ADDRESS"]
    lighthouse_address = f"{os.environ['MASTER_ADDR']}:{_LIGHTHOUSE_PORT}"
    if dist.get_rank() == 0:
        _lighthouse = LighthouseServer(lighthouse_address, min_replicas=num_hosts, heartbeat_timeout_ms=60_000)
    dist.barrier()
    store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)  # type: ignore[attr-defined]
    manager = Manager(
        ProcessGroupGloo(),
        parts.model.load_state_dict,
        parts.model.state_dict,
        min_replica_size=num_hosts,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{lighthouse_address}",
        replica_id=str(dist.get_rank()),
        hostname=address,
        init_sync=False,
        max_retries=0,  # a failed exchange ends the run
    )
    fragments = [nn.ParameterList() for _ in range(int(options["fragments"]))]
    for parameter in sorted(trained_parameters(parts.model), key=Tensor.numel, reverse=True):
        min(fragments, key=lambda fragment: sum(map(Tensor.numel, fragment))).append(parameter)
    momentum = options["momentum"]
    with DiLoCo(
        manager,
        fragments,
        parts.optimizer,
        [optim.SGD(part.parameters(), options["outer_lr"], momentum, nesterov=momentum > 0) for part in fragments],
        sync_every=int(options["period"]),
        use_bucketization=True,
        fragment_sync_delay=int(options["delay"]),
        fragment_update_alpha=options["alpha"],
    ):
        dist.barrier()
        yield _make_replica(parts.model, trial, parts)
    if not trial.cluster.bits_per_s:  # this run gives the loss. The replicas differ, and their average is better
        for parameter in trained_parameters(parts.model):
            dist.all_reduce(parameter.data.div_(num_hosts))
    dist.barrier()
    manager.shutdown(wait=False)


def _make_replica(model: nn.Module, trial: Trial, parts: Parts) -> Replica:
    def mean_over_workers(value: float) -> float:
        dist.all_reduce(total := torch.tensor(value))
        return total.item() / dist.get_world_size()

    shard = slice(dist.get_rank(), None, dist.get_world_size())
    return Replica(dist.get_rank(), model, *_make_loaders(trial, parts, shard), mean_over_workers)


def _make_loaders(trial: Trial, parts: Parts, shard: slice) -> tuple[DataLoader[Any], DataLoader[Any]]:
    training = DataLoader(TensorDataset(parts.samples[shard]), trial.batch_size)
    return training, DataLoader(TensorDataset(parts.validation_samples[shard]), trial.batch_size)


LIBRARIES = {"alone": _alone, "paceline": _paceline, "ddp": _ddp, "diloco": _diloco}
