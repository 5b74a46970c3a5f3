"""Decides which worker trains on which samples. Every worker computes the same result independently.

With ``round_robin``, workers take whole batches of the seeded global order in turn, so n workers train on the same
samples in a step as one process with n times the batch size. The other modes divide samples: ``hash`` by a hash of the
sample's index, the same in every epoch and run; ``block`` into equal contiguous ranges; ``random`` differently in each
epoch. If samples have no indices (the script's own batch samplers, streams), batches are divided instead.

If a worker is lost, the rest of the epoch is divided again by another hash, also for ``block``. The old hash could give
all remaining samples to a single worker.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray


def batch_bounds(num_samples: int, batch_size: int, workers: int, drop_last: bool = False) -> NDArray[np.int64]:
    """Cuts an epoch into batches of ``batch_size`` samples. Returns their bounds: batch i is
    [bounds[i], bounds[i + 1]).

    If the last step has fewer batches than ``workers``, its samples are split into one batch per worker. So all workers
    have equally many batches, and a script may count steps by ``len(loader)``. The last step is not split with
    ``drop_last``, or if a worker would get a single sample, which BatchNorm rejects. These two exceptions do not apply
    to an epoch of only one step.

    Pass ``workers=1`` if gradients are not averaged over all workers: each small batch would then change the model as
    much as a whole one.
    """
    num_batches = num_samples // batch_size if drop_last else -(-num_samples // batch_size)
    used = min(num_batches * batch_size, num_samples)
    batches_in_full_steps = num_batches // workers * workers
    remainder = used - batches_in_full_steps * batch_size
    num_last_batches = min(workers, remainder)
    if num_last_batches <= 0 or (batches_in_full_steps and (drop_last or remainder < 2 * workers)):
        return np.minimum(np.arange(num_batches + 1) * batch_size, used)
    last_bounds = (
        batches_in_full_steps * batch_size + np.arange(1, num_last_batches + 1) * remainder // num_last_batches
    )
    return np.append(np.arange(batches_in_full_steps + 1) * batch_size, last_bounds)


def owner_ranks(
    assign: str,
    indices: NDArray[np.int64],
    total: int | None,
    workers: int,
    seed: int,
    epoch: int,
    sharding_id: int = 0,
) -> NDArray[np.int64]:
    """Returns the rank that owns each sample or batch, as int64[k]. ``indices``: their indices, in [0, total).

    If ``total`` is None, ``block`` acts like ``round_robin``. ``sharding_id``: how many times this epoch has been
    resharded.
    """
    if assign == "round_robin" or (assign == "block" and total is None):
        return indices % workers
    if assign == "block" and not sharding_id:
        return indices * workers // (total or 1)
    salt = splitmix64(np.uint64(0 if assign == "hash" else epoch_seed(seed, epoch)))
    if sharding_id:
        salt = splitmix64(salt ^ np.uint64(sharding_id))
    mixed = splitmix64(indices.astype(np.uint64) ^ salt)
    return np.asarray(mixed % np.uint64(workers), np.int64)


def splitmix64(value: np.ndarray | np.uint64) -> np.ndarray:
    """Hashes 64-bit integers with the finalizer of SplitMix64 (Steele, Lea, Flood 2014), without collisions."""
    with np.errstate(over="ignore"):
        z = np.asarray(value, dtype=np.uint64) + np.uint64(0x9E3779B97F4A7C15)
        z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        return np.asarray(z ^ (z >> np.uint64(31)))


def epoch_seed(seed: int, epoch: int) -> int:
    """Returns the seed for the global order of an epoch, the same in every worker; below 2**63."""
    return int(splitmix64(np.uint64(seed) ^ splitmix64(np.uint64(epoch)))) >> 1
