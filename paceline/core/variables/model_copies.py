"""Makes room in snapshots for a script's copies of its model, such as the best weights or a moving average."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Set

import torch

from paceline.core.variables import value_nodes
from paceline.core.variables.checksums import is_plain_dense
from paceline.core.variables.value_nodes import DescribedValue, ValueNode

MAX_MODEL_COPIES = 8  # that a snapshot may hold in addition to ``--save-variables``


def copy_size_bytes(model_tensors: Iterable[torch.Tensor]) -> int:
    """Returns the size of a copy in at least float32, in which scripts keep the average of a 16-bit model."""
    distinct = {id(tensor): tensor for tensor in model_tensors if is_plain_dense(tensor)}
    return sum(tensor.numel() * max(tensor.element_size(), 4) for tensor in distinct.values())


def snapshot_limit_bytes(option_bytes: int, model_tensors: Iterable[torch.Tensor]) -> int:
    return option_bytes + MAX_MODEL_COPIES * copy_size_bytes(model_tensors)


def checksums_of_copies(values: Iterable[DescribedValue], shapes: Set[tuple[int, ...]]) -> Iterator[int]:
    """Yields the checksums of large tensors that have one of the model's ``shapes``, and of dicts that are too long for
    a summary, as the ``state_dict`` of a deep model is."""
    for value in values:
        if isinstance(value, ValueNode):
            is_parameter_like = value.kind == value_nodes.TENSOR and tuple(value.details[3:]) in shapes
            if value.checksum is not None and (is_parameter_like or value.kind == value_nodes.DICT):
                yield value.checksum
            yield from checksums_of_copies(value.items, shapes)
