"""Divides a WebDataset. Checked against webdataset 0.2.86 and 1.0.2, which is not imported here."""

from __future__ import annotations

import inspect
import random
import sys
from collections.abc import Iterable
from functools import partial
from typing import Any

import numpy as np

from paceline.core.data.filter_state import filter_stage
from paceline.core.data.shard_sources import (
    SHARDS_PER_GROUP,
    Batching,
    ShardGroup,
    ShardSource,
    Stage,
    StageScope,
    interleave,
)
from paceline.system.loaded_modules import module_globals

NODE_SPLITTERS = ("single_node_only", "split_by_node")
_UNNEEDED = (*NODE_SPLITTERS, "split_by_worker", "check_empty")
_SHUFFLES = ("_shuffle", "detshuffle")
_FOR_EACH_SHARD = {
    *("StreamingOpen", "FileCache", "url_opener", "tar_file_expander", "group_by_keys", "tarfile_samples"),
    *("_map", "_map_dict", "_map_tuple", "_decode", "_xdecode", "_to_tuple", "_associate", "_rsample"),
    *("_rename", "_rename_keys", "_extract_keys", "_unbatched", "_unlisted", "_info", "_log_keys"),
}
_MAKING_SAMPLES = ("group_by_keys", "tarfile_samples")
_NAME_BY_STAGE = {"islice": "slice", "DataLoader": "WebLoader"}


class WebDatasetSource(ShardSource):
    may_divide_by_process = False

    def __init__(self, dataset: Any, *, is_ungrouped: bool, is_batched_again: bool) -> None:
        super().__init__(dataset, is_ungrouped=is_ungrouped)
        if not (is_ungrouped or is_batched_again) and stage_name(last := dataset.pipeline[-1]) == "_batched":
            arguments = _arguments_of(last)
            collate = arguments["collation_fn"] or list
            self.final_batching = Batching(arguments["batchsize"], not arguments["partial"], collate)

    @property
    def num_shards(self) -> int:
        return len(getattr(self.dataset.pipeline[0], "urls", ()))

    @property
    def has_own_iteration(self) -> bool:
        return self._overrides_any(sys.modules["webdataset"].DataPipeline, ("iterator", "iterator1", "invoke"))

    def stages(self) -> Iterable[Stage]:
        if self.dataset.repetitions != 1:
            yield Stage(StageScope.STREAM, "with_epoch or repeat")
        if type(self.dataset).__iter__ is not sys.modules["webdataset"].DataPipeline.__iter__:
            yield Stage(StageScope.STREAM, "an __iter__ of its own")
        if stage_name(first := self.dataset.pipeline[0]) != "SimpleShardList":
            yield Stage(StageScope.STREAM, "resampled shards" if hasattr(first, "urls") else _stage_of(first).name)
        for_files, for_samples = self._split_pipeline()
        yield from (_stage_of(stage) for stage in for_files if stage_name(stage) not in _SHUFFLES)
        yield from map(_stage_of, for_samples)

    def open_group(self, group: ShardGroup, seed: int) -> Iterable[Any]:
        urls = self.dataset.pipeline[0]
        order: Any = range(len(urls.urls))
        if group.order_seed is not None:
            order = np.random.RandomState(group.order_seed % 2**32).permutation(len(order))
        indices = order[group.index :: group.num_groups]
        for_files, for_samples = ([_seeded(stage, seed) for stage in part] for part in self._split_pipeline())
        make_pipeline = sys.modules["webdataset"].DataPipeline
        files = (make_pipeline(type(urls)([urls.urls[index]]), *for_files) for index in indices)
        samples: Iterable[Any] = make_pipeline(partial(interleave, files, SHARDS_PER_GROUP), *for_samples)
        return samples

    def fingerprint(self) -> int:
        return self._hash_paths([self.dataset.pipeline[0].urls])

    def _split_pipeline(self) -> tuple[list[Any], list[Any]]:
        """Returns (the stages that turn a list of files into samples, the later stages)."""
        stages = self.dataset.pipeline[1 : -1 if self.final_batching else None]
        stages = [stage for stage in stages if stage_name(stage) not in _UNNEEDED]
        end = next((i for i, stage in enumerate(stages, 1) if stage_name(stage) in _MAKING_SAMPLES), 0)
        return stages[:end], stages[end:]


def is_webdataset(dataset: Any) -> bool:
    return isinstance(dataset, module_globals(sys.modules.get("webdataset")).get("DataPipeline", ()))


def stage_name(stage: Any) -> str:
    """Returns the name of the stage's function or class. The name includes the module, unless the stage is from
    WebDataset, torch or itertools."""
    function = getattr(stage, "f", stage)
    definition = function if hasattr(function, "__name__") else type(function)
    is_known = str(definition.__module__).startswith(("webdataset.", "torch.", "itertools"))
    return str(definition.__name__) if is_known else f"{definition.__module__}.{definition.__name__}"


def _arguments_of(stage: Any) -> dict[str, Any]:
    bound = inspect.signature(stage.f).bind(None, *stage.args, **stage.kw)
    bound.apply_defaults()
    return bound.arguments


def _stage_of(stage: Any) -> Stage:
    name = stage_name(stage)
    if name == "_select":
        return filter_stage(_arguments_of(stage)["predicate"])
    if name == "_batched" and not _arguments_of(stage)["partial"]:
        return Stage(StageScope.READER, "batched(partial=False)")
    if name in (*_SHUFFLES, "_batched"):
        return Stage(StageScope.GROUP, name.lstrip("_"))
    return Stage(StageScope.SHARD if name in _FOR_EACH_SHARD else StageScope.STREAM, _NAME_BY_STAGE.get(name, name))


def _seeded(stage: Any, seed: int) -> Any:
    """Makes a shuffle repeatable. WebDataset seeds it from the clock, or from a count of its runs."""
    if (name := stage_name(stage)) == "_shuffle":
        # Version 0.2.86 has no ``seed``. The stage may run once for each file, and each run needs a new generator.
        options = {key: value for key, value in stage.kw.items() if key not in ("rng", "seed")}
        return lambda samples: stage.f(samples, *stage.args[:2], **options, rng=random.Random(seed))
    return type(stage)(stage.bufsize, stage.initial, seed) if name == "detshuffle" else stage
