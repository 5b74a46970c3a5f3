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


def cut(samples: int, size: int, workers: int, drop_last: bool = False) -> NDArray[np.int64]:
    """Cuts an epoch into batches of ``size`` samples. Returns their bounds: batch i is [bounds[i], bounds[i + 1]).

    If the last step has fewer batches than ``workers``, its samples are split into one batch per worker. So all workers
    have equally many batches, and a script may count steps by ``len(loader)``. Unless it is the only step, it is not
    split with ``drop_last``, or if a worker would get a single sample, which BatchNorm refuses.

    Pass ``workers=1`` if gradients are not averaged over all workers: each small batch would then change the model as
    much as a whole one.
    """
    count = samples // size if drop_last else -(-samples // size)
    used, complete = min(count * size, samples), count // workers * workers
    rest = used - complete * size
    parts = min(workers, rest)
    if parts <= 0 or (complete and (drop_last or rest < 2 * workers)):
        return np.minimum(np.arange(count + 1) * size, used)
    last = complete * size + np.arange(1, parts + 1) * rest // parts
    return np.append(np.arange(complete + 1) * size, last)


def owners(
    assign: str, numbers: NDArray[np.int64], total: int | None, workers: int, seed: int, epoch: int, sharding: int = 0
) -> NDArray[np.int64]:
    """Returns the rank that owns each sample or batch, as int64[k]. ``numbers``: their indices, in [0, total).

    If ``total`` is None, ``block`` acts like ``round_robin``. ``sharding``: how many times this epoch has been
    resharded.
    """
    if assign == "round_robin" or (assign == "block" and total is None):
        return numbers % workers
    if assign == "block" and not sharding:
        return numbers * workers // (total or 1)
    salt = mix(np.uint64(0 if assign == "hash" else epoch_seed(seed, epoch)))
    if sharding:
        salt = mix(salt ^ np.uint64(sharding))
    mixed = mix(numbers.astype(np.uint64) ^ salt)
    return (mixed % np.uint64(workers)).astype(np.int64)


def mix(value: np.ndarray | np.uint64) -> np.ndarray:
    """Hashes 64-bit integers with the finalizer of SplitMix64 (Steele, Lea, Flood 2014), without collisions."""
    with np.errstate(over="ignore"):
        z = np.asarray(value, dtype=np.uint64) + np.uint64(0x9E3779B97F4A7C15)
        z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        return np.asarray(z ^ (z >> np.uint64(31)))


def epoch_seed(seed: int, epoch: int) -> int:
    """Returns the seed for the global order of an epoch, the same in every worker; below 2**63."""
    return int(mix(np.uint64(seed) ^ mix(np.uint64(epoch)))) >> 1
