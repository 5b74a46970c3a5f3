"""Warns if workers differ in their data, weights or number of epochs, or if several of them write the same file."""

from __future__ import annotations

import math
import os
import re

import msgspec

from paceline.core.steps.metrics import ROW
from paceline.errors import warning
from paceline.protocol import messages

_REPLACED = -1  # used in place of a rank for files created by a worker that has since died


class ScriptChecks:
    """Finds differences between the workers' scripts, from messages that the workers send."""

    def __init__(self) -> None:
        # Subject of a comparison, such as ("data", loader, ...) or ("weights", line, ...) -> {rank: reported hash}.
        self._fingerprints: dict[tuple[object, ...], dict[int, int]] = {}
        self._epochs: dict[int, int] = {}  # worker -> its current epoch
        self._ended: dict[int, int] = {}  # worker whose script has ended -> its last epoch
        self._computers: dict[int, int] = {}  # hash of gradients -> the first worker that computed them
        # (epoch count, hash of the samples) -> rank -> its report of the gradient computed from these samples.
        self._gradients: dict[tuple[int, int], dict[int, messages.SameSamples]] = {}
        # (hash of the script's line, scheduler step) -> rank -> learning rate set by ReduceLROnPlateau.
        self._rates: dict[tuple[int, int], dict[int, float]] = {}
        self._writers: dict[str, int] = {}  # path -> the first worker that wrote this file
        self._makers: dict[str, int] = {}  # path -> the worker that created this file or folder
        self._warned: set[type] = set()

    def compare(self, rank: int, message: messages.AnyMessage) -> str:
        """Returns a warning if the message shows a difference between workers, else "". Warns once for each type."""
        match message:
            case messages.DataFingerprint():
                text = self._compare_data(rank, message)
            case messages.WeightsLoaded():
                text = self._compare_weights(rank, message)
            case messages.Writes():
                text = self._compare_files(rank, message)
            case messages.GradientFingerprint():
                text = self._compare_gradients(rank, message)
            case messages.SameSamples():
                text = self._compare_same_samples(rank, message)
            case messages.Plateau():
                text = self._compare_rates(rank, message)
            case messages.Steps():
                text = self._compare_epochs(rank, message)
            case messages.Finished():
                self._ended[rank] = self._epochs.get(rank, 0)
                return ""
            case _:
                return ""
        if not text or type(message) in self._warned:
            return ""
        self._warned.add(type(message))
        return text

    def _differing(self, rank: int, fingerprint: int, *key: object) -> str:
        """Records a worker's hash for ``key``. Returns a text like "workers 0 and 1" if two hashes differ, else ""."""
        known = self._fingerprints.setdefault(key, {})
        known[rank] = fingerprint
        other = next((other for other in sorted(known) if known[other] != fingerprint), None)
        return "" if other is None else _both(rank, other)

    def _compare_data(self, rank: int, reads: messages.DataFingerprint) -> str:
        if reads.column:
            both = self._differing(rank, reads.fingerprint, "order", reads.column, reads.rows)
            return both and warning(
                f"{both} do not have the same data: each has shuffled `{reads.column}` in another way",
                why="workers divide the samples by index, so some samples are used twice and others never",
                fix="DataLoader(dataset, batch_size=32, shuffle=True) in place of the script's own shuffle; or one "
                "seed for all: np.random.default_rng(epoch).shuffle(rows), random.Random(epoch).shuffle(rows), "
                "torch.randperm(n, generator=torch.Generator().manual_seed(epoch))",
            )
        both = self._differing(rank, reads.fingerprint, "data", reads.loader, reads.is_batch, reads.epoch)
        if not both:
            return ""
        if reads.is_batch:
            return warning(
                f"{both} read different batches from one loader",
                why="workers divide the batches by position, so if each worker reads others, many are never used",
                fix="do not split the dataset by rank, and use one random seed and batch size on all workers; use "
                "run.sum for losses that a sampler depends on; or run with --data own",
            )
        return warning(
            f"{both} do not have the same data",
            why="workers divide the samples by index, so some samples are used twice and others never",
            fix="create and split the data before the first run.wrap, or with a fixed seed; sort a set of labels "
            "before numbering them; or, if each worker has data of its own, run with --data own",
        )

    def _compare_weights(self, rank: int, loads: messages.WeightsLoaded) -> str:
        both = self._differing(rank, loads.fingerprint, "weights", loads.place, loads.time)
        return both and warning(
            f"{both} load different weights into the model at {loads.line}",
            why="all workers train one model, so all continue with the weights that one worker has loaded",
            fix="if a metric decides which weights to load, average the metric first: loss = run.mean(loss); call "
            "run.barrier() between saving and loading a file",
        )

    def _compare_gradients(self, rank: int, computes: messages.GradientFingerprint) -> str:
        other = self._computers.setdefault(computes.fingerprint, rank)
        if other == rank:
            return ""
        what = f"{_both(rank, other)} train on the same batches, so one of them adds nothing"
        if computes.from_loader:
            return warning(
                what,
                why="the data set returns the same samples for different indices",
                fix="return self.rows[index] in __getitem__(self, index); or, for data that is read in order, make "
                "it an IterableDataset",
            )
        return warning(
            what,
            why="no wrapped loader divides the data, and the script draws the same random numbers on both",
            fix="add run.rank to the seed: torch.Generator().manual_seed(1337 + run.rank), or "
            "np.random.default_rng(1337 + run.rank); or wrap the loader",
        )

    def _compare_same_samples(self, rank: int, same: messages.SameSamples) -> str:
        known = self._gradients.setdefault((same.epochs, same.mark), {})
        known[rank] = same
        if 0 not in known:  # worker 0's report is the reference; it sends none once the user has been warned
            return ""
        other = next((other for other in known if _differ(known[0], known[other])), None)
        if other is None:
            return ""
        return warning(
            f"{_both(0, other)} compute different gradients from the same samples",
            why="each script has set something by its own losses, by its own part of the data, or at random",
            fix="loss = run.mean(loss) before the script decides by it; random choices may differ",
        )

    def _compare_rates(self, rank: int, plateau: messages.Plateau) -> str:
        known = self._rates.setdefault((plateau.place, plateau.time), {})
        known[rank] = plateau.rate
        other = next((other for other, rate in known.items() if rate != plateau.rate), None)
        if other is None:
            return ""
        return warning(
            f"{_both(rank, other)} get different learning rates from ReduceLROnPlateau at {plateau.line}",
            why="each decides by the loss of its own part of the data",
            fix="scheduler.step(run.mean(loss))",
        )

    def _compare_epochs(self, rank: int, steps: messages.Steps) -> str:
        epoch = self._epochs[rank] = int(ROW.unpack_from(steps.rows, len(steps.rows) - ROW.size)[2])
        other = next((other for other, last in self._ended.items() if 0 < last < epoch), None)
        if other is None:
            return ""
        return warning(
            f"worker {other} stopped after epoch {self._ended[other]}, and worker {rank} trains on",
            why="each worker decided when to stop by a value of its own, such as its loss or its number of batches",
            fix="loss = run.mean(loss)   # the same on all workers",
        )

    def _compare_files(self, rank: int, writes: messages.Writes) -> str:
        if writes.is_new:
            self._makers.setdefault(writes.path, rank)
        if writes.is_directory or (first := self._writers.setdefault(writes.path, rank)) == rank:
            return ""
        return warning(
            f"{_both(first, rank)} both write {os.path.relpath(writes.path)}",
            why="every worker runs the whole script, and writing at the same time can damage the file",
            fix="after run = paceline.init(), write the file within `if run.is_main:`, and call run.barrier() before "
            "other workers read the file",
        )

    def ended(self, rank: int) -> None:
        """Remembers which files a dead worker created: its replacement runs the script again, and may fail on them."""
        self._makers = {path: _REPLACED if maker == rank else maker for path, maker in self._makers.items()}

    def explain(self, rank: int, failure: messages.Failed) -> messages.Failed:
        """Returns ``failure``. Adds an explanation if the error message names a file that another worker created."""
        for path, maker in self._makers.items():
            if maker != rank and not failure.why and _names(failure.what, path):
                who = "a worker that was replaced" if maker == _REPLACED else f"worker {maker}"
                why = f"{who} made {os.path.relpath(path)} in this run, and every worker runs the whole script"
                fix = "after run = paceline.init(), look for it and make it within `if run.is_main:`"
                return msgspec.structs.replace(failure, why=why, fix=fix)
        return failure


def _differ(one: messages.SameSamples, other: messages.SameSamples) -> bool:
    """True if two workers' gradients differ by more than 1 % and by more than three times their noise.

    The 1 % allows for rounding, and for values that depend on a script's own step count.
    """
    size = max(math.hypot(*one.gradient), math.hypot(*other.gradient))
    return math.dist(one.gradient, other.gradient) > max(0.01 * size, 3 * one.noise, 3 * other.noise)


def _both(one: int, other: int) -> str:
    return f"workers {min(one, other)} and {max(one, other)}"


def _names(text: str, path: str) -> bool:
    """True if the text contains this path, not only as a part of a longer path."""
    names = "|".join(map(re.escape, (path, os.path.relpath(path))))
    return re.search(rf"(?<![\w/.-])(\./)?({names})/?(?![\w/-]|\.\w)", text) is not None
