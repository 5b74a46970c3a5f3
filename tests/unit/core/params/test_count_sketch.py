"""Claims about the sketches from which ``--scale-lr auto`` measures its gain."""

import numpy as np
import pytest
import torch

from paceline.core.params.count_sketch import count_sketch


def sketch(*tensors):
    return np.frombuffer(count_sketch((tensor.numel(), tensor) for tensor in tensors), np.float32)


def random(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize(
    "tensors",
    [
        [random(300, 384)],
        [random(1536, 1) * random(384, seed=1)],
        [random(64, seed=seed) for seed in range(200)],
        [random(100, 384).bfloat16(), random(7), torch.zeros(0), torch.tensor(3.0)],
        [torch.complex(random(5000), random(5000, seed=1))],
    ],
    ids=["noise", "rank 1", "many small tensors", "mixed", "complex"],
)
def test_sketch_keeps_squared_norm(tensors):
    exact = sum(tensor.abs().double().square().sum().item() for tensor in tensors)
    assert np.square(sketch(*tensors)).sum() == pytest.approx(exact, rel=0.2)


def test_sketch_of_sum_is_sum_of_sketches_whether_sparse_dense_or_missing():
    rows = torch.sparse_coo_tensor([[3, 900, 3]], random(3, 8), (1000, 8), check_invariants=True)
    dense = random(1000, 8, seed=1)
    bias = random(20)
    without_table = np.frombuffer(count_sketch([(8000, None), (20, bias)]), np.float32)
    assert sketch(dense + rows, 3 * bias) == pytest.approx(
        sketch(dense, bias) + sketch(rows, bias) + without_table, abs=1e-4
    )
