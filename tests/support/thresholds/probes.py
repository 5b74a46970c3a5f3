"""Finds out from within a worker which paths paceline has chosen. It only reads."""

import gc
from pathlib import Path

_CLASSES = {"InterHostAllReduce": "reducers", "ScheduledAllReduce": "schedule", "MappedGradients": "mapped_gradients"}


def find_paths(model) -> list[str]:
    objects = gc.get_objects()
    paths = {_CLASSES[type(each).__name__] for each in objects if type(each).__name__ in _CLASSES}
    if any(type(each).__name__ == "BackwardAverager" and each.is_averaging for each in objects):
        paths.add("averages_in_backward")
    if model.head.weight._post_accumulate_grad_hooks:
        paths.add("hooks")
    if "frozen-" in Path("/proc/self/maps").read_text():
        paths.add("shared_frozen")
    return sorted(paths)
