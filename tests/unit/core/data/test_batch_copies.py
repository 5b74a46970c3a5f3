from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import torch
from torch.utils.data import DataLoader

from paceline.core.data.batch_copies import may_reuse_buffers, try_copy_batch


def test_copy_survives_buffer_overwrite() -> None:
    tensor, array = torch.ones(2), np.ones(2)
    copy = try_copy_batch({"ids": (tensor, [array]), "name": "a"})
    tensor[:], array[:] = 0, 0
    assert (copy["ids"][0].sum(), copy["ids"][1][0].sum(), copy["name"]) == (2, 2, "a")


def test_unknown_classes_are_not_copied() -> None:
    assert try_copy_batch([SimpleNamespace(ids=torch.ones(2))]) is None


def test_only_in_process_custom_batches_need_copy() -> None:
    options: list[dict] = [{}, {"collate_fn": list, "num_workers": 1}, {"collate_fn": list}, {"batch_size": None}]
    assert [may_reuse_buffers(DataLoader([1], **kwargs)) for kwargs in options] == [False, False, True, True]
