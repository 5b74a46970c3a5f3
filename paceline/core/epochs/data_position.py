"""Records in a checkpoint how far all workers are in their data, and restores that in a resumed run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from dataclasses import replace
from typing import Any

import msgspec

from paceline.config import Job
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.data_shard import DataShard, since_resume
from paceline.core.data.load_balancing import Cuts
from paceline.core.epochs.leases import Leases
from paceline.core.process.context import Context
from paceline.errors import ConfigError
from paceline.protocol.sharding import ALL, ShardingHistory
from paceline.protocol.sync_steps import LEFT


def make_epoch_id(loader: int, number: int, sharding: int = 0) -> int:
    """Packs a loader's number, an epoch's number and ``sharding`` into a nonzero ID. ``sharding`` counts how often the
    epoch's batches were divided again among the workers.
    """
    return loader + 1 << 48 | (sharding & 0xFFFF) << 32 | number


def loader_of(key: int) -> int:
    return (key >> 48) - 1


def number_of(key: int) -> int:
    return key & 0xFFFFFFFF


_FINISHED = ALL >> 1  # special batch count: the whole shard was trained on before the run was resumed


def data_state_dict(
    context: Context, sizes: Sequence[int], leases: Mapping[int, Leases], trained: Set[int], part: DataShard
) -> dict[str, Any]:
    """Returns how far all workers are in their data. Call it under the run's lock, after ``Reconciler.settle_places``.

    ``sizes``: batch size of each loader, 0 if unknown. ``trained``: loaders that are trained on.
    """
    run_state, job = context.run_state, context.job
    workers = [w for w in range(run_state.width) if run_state.gone[w] != LEFT]
    told = []
    for loader, size in enumerate(sizes):
        passes = list(run_state.passes(loader))
        # ``now``: the epoch of the slowest worker. Faster workers have finished this epoch and wait at its end.
        now = min((passes[w] for w in workers), default=0)
        # Only with ``--data shared`` can workers join and leave. Otherwise, all initial workers share the epoch.
        everybody = tuple(range(job.workers) if job.data != "shared" else workers)
        dealt = run_state.shares.dealt(loader, now) or ShardingHistory(0, 0, everybody, {})
        shard_owners = dealt.shard_owners_of(dealt.newest)
        before = replace(part, before=dealt.before(dealt.newest)).trained_in(loader, now)
        before = tuple(msgspec.structs.replace(one, size=one.size or size, is_shared_alike=False) for one in before)
        # ``done``: how many batches of its latest shard of the epoch each worker has trained on.
        done = tuple(0 if loader in leases else _done(context, loader, now, dealt, w) for w in shard_owners)
        if dealt.newest == dealt.first:
            done = since_resume(part.dealt_anew(loader), now, done)
        if job.batches_per_step:
            done = (steps_done(run_state.places, make_epoch_id(loader, now)),) * len(done)
        known = {
            "passes": now,
            # For each resharding of the epoch: the batches that had been trained on by then.
            "before": [msgspec.to_builtins(one) for one in before],
            "done": done,
            "cuts": part.sizes.cuts(loader, now, dealt.newest - dealt.first) if part.sizes and len({*done}) > 1 else (),
            "size": size,
            "ledger": leases[loader].lease_table.left() if loader in leases else None,
            "decided": run_state.decided[loader],
            "evaluated": run_state.evaluated[loader],
            "trained": loader in trained,
            "uncut": not part.averages,
        }
        told.append(known)
    known_of_all = {"workers": len(workers), "assign": job.assign, "seed": job.seed, "splits": job.split_batches}
    known_of_all["per_step"] = job.batches_per_step
    progress = {
        "loaders": told,
        "accounts": run_state.stop_stats.words(),
        "trained_batches": trained_batches(context, leases),
    }
    return known_of_all | progress


def trained_batches(context: Context, leases: Mapping[int, Leases]) -> dict[str, Any]:
    """Returns how many batches each worker has trained on, for ``variable_files.missed_batches``. Call it under the
    run's lock, after ``Reconciler.settle_places``."""
    run_state = context.run_state
    return {
        "places": [run_state.places[index] for index in range(2 * run_state.width)],
        "leases": {
            str(loader): [*map(one.lease_table.trained, range(run_state.width))] for loader, one in leases.items()
        },
        "in_steps": bool(context.job.batches_per_step),
    }


def _done(context: Context, loader: int, number: int, dealt: ShardingHistory, worker: int) -> int:
    """Returns how many batches of its latest shard ``worker`` has trained on."""
    run_state = context.run_state
    if worker in dealt.outs:
        return dealt.outs[worker][1]
    # If training has ended within the epoch, a fast worker may have left the epoch without training on its whole shard.
    done = done_in(run_state.places, worker, make_epoch_id(loader, number, dealt.newest))
    passes = run_state.passes(loader)[worker]
    if not done and passes > number and run_state.epoch_stats(loader, passes, worker)[2]:  # [2]: number of steps
        return ALL
    return done


def done_in(places: Sequence[int], worker: int, key: int) -> int:
    """Returns how many batches a worker has trained on in the epoch with ID ``key``. ``places``: a flat list with
    (epoch ID, number of batches) of each worker.
    """
    return places[2 * worker + 1] if places[2 * worker] == key else 0


def steps_done(places: Sequence[int], key: int) -> int:
    """With ``--batches-per-step``, returns how many steps the run has taken in the epoch with ID ``key``. ``places``:
    (epoch ID, number of steps) of each worker.
    """
    return max(done_in(places, worker, key) for worker in range(len(places) // 2))


def done_before(known: Mapping[str, Any]) -> tuple[int, ...]:
    """Returns, for each worker's shard of the current epoch, how many batches the checkpoint counts as trained on."""
    return tuple(min(count, _FINISHED) for count in known["done"])


def has_same_sharding(state: Mapping[str, Any], known: Mapping[str, Any], job: Job) -> bool:
    """True if this job divides the epoch among workers in the same way as the run that saved the checkpoint."""
    is_cut_anew = _is_uncut(known) is job.pace.waits_for_all(job.workers)
    if is_cut_anew and job.data != "own" and state["assign"] == "round_robin" and len({*known["done"]}) > 1:
        return False  # some workers may be in the epoch's last batches, which the resumed job splits differently
    return (len(known["done"]), state["assign"]) == (job.workers, job.assign) and not known.get("cuts")


def _is_uncut(known: Mapping[str, Any]) -> bool:
    return bool(known.get("uncut", False)) or _is_old(known)


def _is_old(known: Mapping[str, Any]) -> bool:
    """True in checkpoints of version 0.1.0, which have no batch size."""
    return "size" not in known


def trained_before(state: Mapping[str, Any], job: Job) -> tuple[tuple[TrainedBatches, ...], ...]:
    """Returns, for each loader, which batches of its unfinished epoch the checkpoint counts as trained on. Raises
    ConfigError if the epoch began with another value of ``--split-batches`` or ``--batches-per-step``.
    """
    found = []
    if state.get("splits", False) != job.split_batches and any(sum(known["done"]) for known in state["loaders"]):
        word = "without" if job.split_batches else "with"
        raise ConfigError(
            f"this run is in the middle of an epoch that began {word} --split-batches",
            why="its batches cannot be divided in another way before the next epoch",
            fix=f"paceline resume {word} --split-batches",
        )
    per_step = state.get("per_step")
    if per_step != job.batches_per_step and any(sum(known["done"]) or known["before"] for known in state["loaders"]):
        began = f"with --batches-per-step {per_step}" if per_step else "without --batches-per-step"
        raise ConfigError(
            f"this run is in the middle of an epoch that began {began}",
            why="its batches cannot be grouped into other steps before the next epoch",
            fix=f"paceline resume {began}",
        )
    for known in state["loaders"] if job.data != "own" and not job.batches_per_step else ():
        epoch, lease_table, workers = known["passes"], known["ledger"], len(known["done"])
        trained = msgspec.convert(known.get("before", ()), tuple[TrainedBatches, ...])
        last = TrainedBatches(
            epoch, workers, state["assign"], state["seed"], sharding=len(trained), size=known.get("size", 0)
        )
        last = msgspec.structs.replace(last, is_uncut=_is_uncut(known))
        if lease_table is None:
            cuts = msgspec.convert(known.get("cuts", ()), Cuts)
            last = msgspec.structs.replace(
                last, done=done_before(known), is_shared_alike=has_same_sharding(state, known, job), cuts=cuts
            )
            trained += (last,)
        elif lease_table[0] == epoch:
            alike = job.assign == "lease"
            trained += (
                msgspec.structs.replace(
                    last, first=lease_table[1], before=tuple(lease_table[2]), is_shared_alike=alike
                ),
            )
        if _is_old(known):
            trained = tuple(msgspec.structs.replace(one, is_uncut=True, has_old_order=True) for one in trained)
        found.append(trained)
    return tuple(found)
