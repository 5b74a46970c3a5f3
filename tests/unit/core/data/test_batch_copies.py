from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import torch
from torch.utils.data import DataLoader

from paceline.core.data.batch_copies import copy_of, may_reuse_buffers


def test_a_copy_keeps_its_values_when_the_buffers_are_overwritten() -> None:
    tensor, array = torch.ones(2), np.ones(2)
    copy = copy_of({"ids": (tensor, [array]), "name": "a"})
    tensor[:], array[:] = 0, 0
    assert (copy["ids"][0].sum(), copy["ids"][1][0].sum(), copy["name"]) == (2, 2, "a")


def test_objects_of_other_classes_are_not_copied() -> None:
    assert copy_of([SimpleNamespace(ids=torch.ones(2))]) is None


def test_only_batches_that_the_script_makes_in_this_process_need_a_copy() -> None:
    options: list[dict] = [{}, {"collate_fn": list, "num_workers": 1}, {"collate_fn": list}, {"batch_size": None}]
    assert [may_reuse_buffers(DataLoader([1], **its)) for its in options] == [False, False, True, True]
