"""Divides a stream among the workers by its shards, so that each shard is read once (docs/design/streams.md)."""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from paceline.config import Job
from paceline.core.data.batch_sharder import CountSamplesFn, StreamSharder
from paceline.core.data.data_shard import DataShard
from paceline.core.data.hugging_face_source import HuggingFaceSource, is_hugging_face_stream
from paceline.core.data.indexed_batches import CountedBatch
from paceline.core.data.loader_iterator import LeaseSource, LoaderHooks, length_or_none
from paceline.core.data.sample_count import count_samples
from paceline.core.data.shard_positions import Cursor, ReaderPosition, ShardPlan
from paceline.core.data.shard_readers import BatchSettings, Reader, unchanged
from paceline.core.data.shard_sources import Batching, ShardSource, StageScope
from paceline.core.data.webdataset_source import WebDatasetSource, is_webdataset
from paceline.errors import ConfigError, format_warning
from paceline.protocol.stream_log import ReadersStarted, ShardClaimed, StreamOpened


def shard_source_of_loader(loader: Any, *, is_ungrouped: bool = False) -> ShardSource | None:
    dataset = vars(loader).get("dataset") if isinstance(loader, DataLoader) else loader
    if isinstance(loader, DataLoader) and not isinstance(dataset, IterableDataset):
        return None
    if is_hugging_face_stream(dataset):
        return HuggingFaceSource(dataset, is_ungrouped=is_ungrouped)
    if is_webdataset(dataset):
        is_batched_again = isinstance(loader, DataLoader) and loader.batch_size is not None
        return WebDatasetSource(dataset, is_ungrouped=is_ungrouped, is_batched_again=is_batched_again)
    has_shards = isinstance(getattr(dataset, "num_shards", None), int) and callable(getattr(dataset, "shard", None))
    return ShardSource(dataset, is_ungrouped=is_ungrouped) if has_shards else None


def read_whole_reason(loader: Any, source: ShardSource, job: Job) -> str:
    """Returns why this job cannot divide the stream by shard, whatever the number of shards; "" if it can."""
    conflicts = {
        f"the run has --data {job.data}": job.data != "shared",
        f"the run has --assign {job.assign}": job.assign not in ("round_robin", "lease"),
        "the run has --split-batches": job.split_batches,
        "the run has --batches-per-step": bool(job.batches_per_step),
        "its DataLoader has an __iter__ of its own": isinstance(loader, DataLoader)
        and type(loader).__iter__ is not DataLoader.__iter__,
        "it has a length, which promises each worker as many batches": length_or_none(loader) is not None,
        f"it uses {source.widest_stage.name}": source.scope is StageScope.STREAM,
        "its worker_init_fn may divide the data set among the processes": source.may_divide_by_process
        and not source.is_ungrouped
        and isinstance(loader, DataLoader)
        and bool(loader.num_workers and loader.worker_init_fn),
    }
    return next((reason for reason, applies in conflicts.items() if applies), "")


def by_shard_note(loader_id: int, source: ShardSource) -> tuple[str, str]:
    """Returns the kind and the text of the notice that says how the workers divide the shards."""
    scope, name = source.widest_stage
    if scope and source.is_ungrouped:
        return "alarm", format_warning(
            f"loader {loader_id} runs {name} once for each shard, which may change its samples and their order",
            why="an older version of paceline has begun this epoch so",
            fix="start a new run, or resume from a checkpoint at the end of an epoch",
        )
    where = {StageScope.GROUP: "on groups of them", StageScope.READER: "once in each process that reads"}.get(scope)
    note = f"note: the workers divide the {source.num_shards:,} shards of loader {loader_id}, in random order"
    return ("note", f"{note}; {name} runs {where}") if where else ("detail", note)


def read_whole_note(loader_id: int, source: ShardSource, reason: str, job: Job) -> str:
    """Returns a note that tells the user why each worker reads the whole stream, or "". ``reason``: the result of
    ``read_whole_reason``."""
    if job.workers == 1 or job.data != "shared":
        return ""
    if source.has_own_iteration:
        reason = reason or "it uses an __iter__ of its own"
    has_too_few = source.num_shards < job.workers
    reason = reason or ("it has fewer shards than there are workers" if has_too_few else "the resumed epoch began so")
    return f"note: each worker reads all of loader {loader_id}, and keeps its share, since {reason}"


class ShardedStream(StreamSharder):
    def __init__(
        self,
        loader: Any,
        loader_id: int,
        data_shard: DataShard,
        epoch_tracker: LoaderHooks,
        sample_counter: CountSamplesFn | None,
        shard_source: ShardSource,
    ) -> None:
        super().__init__(loader, loader_id, data_shard, epoch_tracker, sample_counter)
        self._shard_source = shard_source
        self._data_loader = loader if isinstance(loader, DataLoader) else None
        self._fingerprint = shard_source.fingerprint()  # computed now, before the script's first ``set_epoch``
        final = shard_source.final_batching
        if shard_source.scope or final:  # positions in the stream also depend on the stages' scope and the batch size
            stages = (int(shard_source.scope), final and final.batch_size)
            self._fingerprint = zlib.crc32(repr(stages).encode(), self._fingerprint)
        self._num_groups = 0  # number of shard groups in the latest epoch that has a log

    @property
    def _batching(self) -> Batching:
        loader = self._data_loader
        collate = unchanged if loader is None else loader.collate_fn
        if (final := self._shard_source.final_batching) is not None:
            return final._replace(collate=partial(_collate_twice, final.collate, collate))
        return (
            Batching(None, False, collate) if loader is None else Batching(loader.batch_size, loader.drop_last, collate)
        )

    @property
    def _num_readers(self) -> int:
        return 1 if self._data_loader is None else max(self._data_loader.num_workers, 1)

    def iter_shard(self, leases: LeaseSource | None, skip: int = 0, /) -> Iterator[CountedBatch]:
        tracker = self._epoch_tracker
        loader_id = self._loader_id
        num_shards = self._shard_source.num_shards
        epoch, data_shard = self._current_epoch_and_shard()
        tracker.shards.before_first_fetch()
        seed = data_shard.shuffle_seed(loader_id, epoch)
        num_groups = self._shard_source.count_groups(data_shard.num_workers * self._num_readers)
        if self._is_dummy_loop:
            position = ReaderPosition(0, deque([Cursor(-1, 0, 0)]), map(Cursor, range(num_groups)))
            return self._iter_batches(
                [position], BatchSettings(self._shard_source, num_groups, seed, self._batching), 0, None
            )
        if data_shard.rank < 0:
            return iter(())
        trained = [record.batches_per_worker for record in data_shard.trained_batch_records(loader_id, epoch)]
        opened = StreamOpened(self._data_shard.rank, num_shards, self._fingerprint, seed, num_groups=num_groups)
        log = tracker.loop_calls.open_stream_log(loader_id, opened)
        if torch.is_grad_enabled() and not data_shard.trained_before_reshard:
            tracker.loop_calls.report_data_fingerprint(loader_id, self._fingerprint ^ num_shards)
        if first := next((entry for entry in log if isinstance(entry, StreamOpened)), None):
            seed = first.seed
            self._num_groups = first.num_groups
        are_groups = self._shard_source.scope > StageScope.SHARD
        # Prefer the logged number of groups: workers compute different numbers if their loaders' process counts differ.
        num_groups = min(self._num_groups or num_groups, num_shards) if are_groups else num_shards
        settings = BatchSettings(self._shard_source, num_groups, seed, self._batching)
        plan = ShardPlan(num_groups, seed, log, trained, data_shard.num_workers, are_groups=are_groups)
        readers = self._choose_readers(plan, data_shard.rank, is_continued=skip > 0, is_logged=bool(log))
        if not log:  # without a log, the shards' lengths are unknown, so skipped batches must be read
            return islice(self._iter_batches(plan.skip_batches(readers, 0), settings, 0, (plan, readers)), skip, None)
        tracker.loop_calls.append_to_stream_log(loader_id, [readers])
        return self._iter_batches(plan.skip_batches(readers, skip), settings, skip, (plan, readers))

    def _choose_readers(self, plan: ShardPlan, worker: int, *, is_continued: bool, is_logged: bool) -> ReadersStarted:
        logged = plan.logged_readers(worker)
        if is_continued and logged is not None:
            return logged
        if is_continued and is_logged:
            raise ConfigError(f"the run has no record of the shards that it has read from loader {self._loader_id}")
        # Keep the logged number of readers, since earlier claims of shards belong to specific readers.
        num_readers = logged.num_readers if logged else self._num_readers
        batch_size, drop_last, _ = self._batching
        is_training = is_logged and self._record.is_training
        return ReadersStarted(
            plan.sharding,
            worker,
            num_readers,
            batch_size or 1,
            drop_last,
            self._data_shard.claims_shards and is_training,
        )

    def _iter_batches(
        self,
        positions: list[ReaderPosition],
        settings: BatchSettings,
        skip: int,
        plan: tuple[ShardPlan, ReadersStarted] | None,
    ) -> Iterator[CountedBatch]:
        """Takes batches from the readers in turn. ``plan``: None for a dummy batch, which is not logged."""
        loader = self._data_loader
        process_loader = loader if loader is not None and loader.num_workers else None
        with ExitStack() as stack:
            turns = deque[tuple[Reader, ReaderPosition]]()
            for position in positions:
                process_seed = hash((settings.seed, self._data_shard.rank, position.index, skip)) % 2**63
                reader = Reader(settings, position.open_shards, process_loader, position.index, process_seed)
                stack.callback(reader.close)
                turns.append((reader, position))
            while turns:
                reader, position = turns[0]
                if (message := next(reader.messages, None)) is None:
                    turns.popleft()
                    continue
                if message.entries and plan is not None:
                    self._epoch_tracker.loop_calls.append_to_stream_log(self._loader_id, message.entries)
                if message.needs_shard:
                    reader.send_shard(next(position.next_shards, None) or self._claim_shard(position.index, plan))
                if message.batches:
                    turns.rotate(-1)
                    num_samples = (self.sample_counter or count_samples)(message.batches[0])
                    yield message.batches.pop(), num_samples

    def _claim_shard(self, reader: int, plan: tuple[ShardPlan, ReadersStarted] | None) -> Cursor | None:
        if plan is None or not plan[1].claims_shards:
            return None
        claim = ShardClaimed(plan[1].sharding, plan[1].worker, reader)
        return plan[0].claimed_shard(self._epoch_tracker.loop_calls.claim_shard(self._loader_id, claim))


def _collate_twice(first: Callable[[Any], Any], second: Callable[[Any], Any], samples: list[Any]) -> Any:
    return second(first(samples))
