"""The calls by which a worker reports its script's progress through wrapped loaders, and learns what to read next.

``ScriptLoops`` calls ``EpochTracker``; both are in ``core/epochs/``. On the coordinator's machine these are calls of
Python methods, for workers on other machines they are messages (``protocol/hosts/rpc_methods.py``). Loaders are
numbered from 0.
"""

from __future__ import annotations

from typing import Protocol

from paceline.protocol.messages import Number


class LoopNotes(Protocol):
    """Calls by which a worker reports its progress through a loader. They return nothing, so the worker need not
    wait."""

    def fetched(self, loader: Number) -> None:
        """The worker has read the next batch of this loader."""

    def report_data_fingerprint(self, loader: Number, mark: Number) -> None:
        """Reports a hash of the data that this worker reads, so that workers can be compared. ``mark`` hashes the
        epoch's sample order, or the first batch of a stream."""

    def on_batch(self, loader: Number, samples: Number) -> None:
        """The loader gives the script a batch, which has this number of ``samples``."""

    def read_ahead(self, loader: Number, samples: Number, ahead: Number) -> None:
        """Reports that the script computes on a batch of ``samples`` samples, and has prefetched ``ahead`` more."""

    def on_prefetch(self, loader: Number, batches: Number) -> None:
        """Reports that the script has prefetched this many batches, which the next step does not train on."""

    def on_step_boundary(self, saves: bool) -> None:
        """The script has finished a batch. ``saves``: also saves a checkpoint if one is due."""

    def on_loop_break(self, loader: Number, marks: int) -> None:
        """Reports that the script has left an epoch early, as by ``break``. ``marks``: a number that changes whenever
        backward adds to a gradient."""

    def ended(self, marks: int) -> None:
        """Reports that the script has ended. ``marks``: a number that changes whenever backward adds to a gradient."""


class LoopCalls(LoopNotes, Protocol):
    def begin_loop(
        self, loader: Number, length: Number | None, is_training: bool, marks: int
    ) -> tuple[bool, Number, bool]:
        """Begins an epoch or evaluation. Returns (whether the worker must read batches, how many to skip first, whether
        it must reserve each batch before reading it).

        With ``--batches-per-step`` the worker skips whole steps, and reserves batches by ``WorkerRuntime.claim_batch``.
        ``is_training``: the models are in training mode. ``marks``: a number that changes whenever backward adds to a
        gradient.
        """

    def wait_for_more_batches(self, loader: Number) -> bool:
        """Waits at the end of this worker's share of an epoch. Returns whether it must read batches that other workers
        have not finished."""

    def end_loop(self, loader: Number, marks: int) -> None:
        """Ends an epoch or evaluation. After an epoch, waits until all workers have reached its end."""

    def fetching(self) -> None:
        """In a worker that has just joined, waits until its script's state, such as schedulers, is copied from another
        worker."""

    def needs_dummy_batch(self, loader: Number) -> bool:
        """Returns whether the loader must yield a dummy batch, since the script might fail on an epoch without
        batches."""
