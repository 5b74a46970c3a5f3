"""Describes a wrapped optimizer and its parameters in a spec, which must be equal on all workers."""

from __future__ import annotations

import msgspec
import torch
from torch import optim

from paceline.config import Job
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.params import optimizer_probe, optimizers, unsharded_step
from paceline.core.params.flat_layout import FlatLayout, differences, is_remote, is_window, tabulate, trained_by
from paceline.errors import ConfigError
from paceline.paces import Pace

_UNNAMED = "parameter "  # precedes the position of a parameter that belongs to no wrapped model
_PARTS_PER_SERVER = 2
_VALUES_PER_PART = 1 << 16  # fewest parameter values in a shard; below this, synchronization costs more than it gains


def describe(
    optimizer: optim.Optimizer,
    names: dict[int, str],
    with_rows: set[int],
    job: Job,
    pace: Pace,
    *,
    backend: str = "",
) -> tuple[OptimizerSpec, optim.Optimizer]:
    """Returns the spec for this optimizer's parameters, and the optimizer that updates the shared parameters. This is
    the user's, or an outer SGD at ``--pace local``. Raises ConfigError."""
    if not trained_by(optimizer) and not any(is_remote(p) or is_window(p) for p in optimizers.parameters_in(optimizer)):
        has_any = any(group["params"] for group in optimizer.param_groups)
        raise ConfigError(
            f"the optimizer has nothing to train: {'all its parameters are frozen' if has_any else 'no parameters'}",
            fix="before run.wrap: model.requires_grad_(True)" if has_any else "torch.optim.AdamW(model.parameters())",
        )
    with_gradients = pace.sends_gradients
    stepped_by = _outer(optimizer, pace) if pace.averages_parameters else optimizer
    kind, groups, numbered = type(stepped_by), stepped_by.param_groups, trained_by(stepped_by)
    if isinstance(stepped_by, optim.SparseAdam) and not with_gradients:
        raise ConfigError(
            f"SparseAdam does not work with --pace {pace}",
            why="workers then send the sum of several gradients, which is dense; SparseAdam needs sparse gradients",
            fix="--pace async, --pace sync or --pace local:16; or use SGD or Adagrad for the embeddings",
        )
    settings = optimizers.settings(stepped_by)
    by_rows = {
        id(p)
        for g, p in numbered
        if id(p) in with_rows and with_gradients and optimizer_probe.takes_rows(stepped_by, p, settings[g])
    }
    named = ((names.get(id(p), f"{_UNNAMED}{i}"), g, p) for i, (g, p) in enumerate(numbered))
    table = tabulate(named, by_rows)
    optimizers.check_rows(stepped_by, table)
    for group, plain in zip(groups, settings, strict=True):
        if any(id(p) in by_rows for p in group["params"]):
            continue  # the fused kernels take dense gradients only
        if "fused" in plain:
            plain["fused"] = optimizers.choose_fused(
                kind, plain, [p.dtype for p in group["params"]], torch.device("cpu")
            )
    encoded = optimizers.encode(settings)
    elementwise, is_together = optimizers.is_elementwise(kind), optimizers.steps_together(kind)
    existing = [stepped_by.state.get(p) or {} for _, p in numbered]
    if is_together:
        items = unsharded_step.describe_state(table, optimizers.decode(encoded), vars(stepped_by), kind, existing)
    else:
        items = optimizer_probe.describe_state(
            table,
            optimizers.decode(encoded),
            lambda asked: optimizers.clone(vars(stepped_by), kind, asked),
            existing,
            elementwise=elementwise,
        )
    batches = (job.batches_per_step or 0) if pace is job.pace else 0
    spec = OptimizerSpec(
        table=table,
        optimizer=optimizers.class_path(kind),
        whole=not elementwise,
        settings=encoded,
        settings_bytes=4 * len(encoded) + 4096,
        state=items,
        workers=job.places,
        servers=job.server_places,
        # Number of shards for which the parameters' memory layout is planned; it affects the rounding of a norm.
        shares=batches or job.server_places or job.workers,
        hosts=job.server_hosts if pace is job.pace else 1,
        stamps=job.engine != "local" and (job.server_places > 0 or not pace.averages_gradients),
        parts=_parts(job, 0 if is_together else sum(e.size for e in table.entries if not e.row))
        if not pace.meets_in_rounds
        else 0,
        damping=job.staleness_damping and pace is job.pace,
        compensate=(job.compensate or 0.0) if pace is job.pace else 0.0,
        together=is_together,
        groups=backend,
        batches=batches,
        attributes=optimizers.encode([optimizers.attributes(stepped_by)]) if job.server_places else b"",
    )
    return spec, stepped_by


def _parts(job: Job, values: int) -> int:
    if job.servers:
        return max(job.servers * _PARTS_PER_SERVER, job.server_places)
    return max(1, min(job.workers, values // _VALUES_PER_PART))


def _outer(optimizer: optim.Optimizer, pace: Pace) -> optim.Optimizer:
    """Returns the outer SGD of ``--pace local``. Its gradient is the shared parameters minus a worker's own."""
    parameters = [parameter for _, parameter in trained_by(optimizer)]
    for parameter in parameters:
        if not (parameter.is_floating_point() or parameter.is_complex()):
            raise ConfigError(
                f"--pace {pace} cannot average a parameter of dtype {parameter.dtype}",
                fix="--pace sync, or keep the tensor out of the optimizer: module.register_buffer(name, tensor)",
            )
    lr, momentum = pace.outer_sgd
    return optim.SGD(parameters, lr=lr, momentum=momentum, nesterov=momentum > 0)


def compare(mine: OptimizerSpec, first: bytes, rank: int, *, is_restarted: bool = False) -> None:
    """Raises ConfigError, which names the difference, if this worker's spec is not worker 0's (``first``, encoded)."""
    if msgspec.msgpack.encode(mine) == first:
        return
    other = msgspec.msgpack.decode(first, type=OptimizerSpec)
    told = differences(mine.table, other.table, f"worker {rank}", "worker 0")
    if _is_reordered(mine.table, other.table):
        raise ConfigError(
            f"the optimizer has its parameters in another order on each worker: {told}",
            why="workers match parameters by their position, and the order of a set differs between processes",
            fix="give the optimizer lists in the model's order: [p for p in model.parameters() if p in chosen]",
        )
    if not told and mine.groups != other.groups:
        with_gpu, without = (rank, 0) if mine.groups else (0, rank)
        raise ConfigError(
            f"the model is on a GPU on worker {with_gpu}, but not on worker {without}",
            why="between GPUs, NCCL averages the gradients at --pace sync, and it cannot use the CPU",
            fix="PACELINE_GROUPS=off, for shared memory; or --pace local:32",
        )
    if not told and mine.optimizer != other.optimizer:
        told = f"the optimizer is {mine.optimizer} on worker {rank}, {other.optimizer} on worker 0"
    if not told and is_restarted and (changes := _changes(other.settings, mine.settings)):
        raise ConfigError(
            f"worker {rank} was started again, and its optimizer has other settings than before: {changes}",
            why="a restarted script runs from its top, so a search for hyper-parameters may draw other trials",
            fix="make the script repeat the same trials, with a seeded sampler and no storage",
        )
    if not told:
        told = f"the optimizer's settings or state on worker {rank} differ from those on worker 0"
    raise ConfigError(
        f"workers have built different models: {told}",
        why="all workers train one model, so each must build the same layers and the same optimizer",
        fix="do not let the model or the optimizer depend on run.rank, the host name or random numbers",
    )


def _is_reordered(mine: FlatLayout, other: FlatLayout) -> bool:
    """True if both tables have the same parameters in different orders."""
    own, others = (
        [("" if entry.name.startswith(_UNNAMED) else entry.name, entry.shape, entry.dtype) for entry in table.entries]
        for table in (mine, other)
    )
    return own != others and sorted(own) == sorted(others)


def _changes(old: bytes, new: bytes) -> str:
    """Returns the differences between two encoded lists of parameter groups, such as "lr 0.1 -> 0.01"."""
    groups = zip(optimizers.decode(old), optimizers.decode(new), strict=False)
    values = ((name, was.get(name), value) for was, now in groups for name, value in now.items())
    return ", ".join(dict.fromkeys(f"{name} {was} -> {now}" for name, was, now in values if was != now))
