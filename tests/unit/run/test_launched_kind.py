"""A launched function gets torchrun's variables only if it needs them, and does not use paceline."""

import os
from functools import partial

import pytest
from torch import distributed as dist

import paceline
from paceline.run.launched_kind import is_written_for_torchrun


def imports_accelerate(rank):
    from accelerate import Accelerator

    return Accelerator()


def reads_rank(rank):
    return os.environ["RANK"]


class Engine:
    def fit(self):
        dist.barrier()


def calls_method(rank):
    Engine().fit()


def wraps(rank):
    return paceline.init(), reads_rank(rank)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([imports_accelerate], True),
        ([partial(reads_rank)], True),
        ([calls_method], True),
        ([lambda rank, engine: engine.fit(), Engine()], True),
        ([wraps], False),
        ([lambda rank, function: function(rank), wraps], False),
        ([print, 1, "accelerate"], False),
    ],
)
def test_kind_follows_names_in_used_code(values, expected):
    assert is_written_for_torchrun(values) is expected
