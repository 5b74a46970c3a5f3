import pytest
import torch

from paceline.core.params.relative_change import relative_change


def test_relative_change_ignores_idle_table_and_new_bias():
    weights = [torch.ones(10_000), torch.ones(100_000), torch.zeros(1), torch.zeros(1)]
    changes = [0.1 * weights[0], 1e-4 * weights[1], torch.full([1], 0.1), torch.zeros(1)]
    assert relative_change(changes, weights) == pytest.approx(0.1, rel=0.01)


@pytest.mark.parametrize(("change", "expected"), [(0.0, 0), (5.0, 1), (torch.inf, 1), (torch.nan, 1)])
def test_relative_change_is_between_0_and_1(change, expected):
    assert relative_change([torch.tensor([change]), torch.zeros(1)], [torch.ones(1)] * 2) == expected
