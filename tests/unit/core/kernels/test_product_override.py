"""Other kernels compute a model's large products, and nothing else."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import torch
from torch import nn

from paceline.core.kernels.matrix_kernels import onednn_product
from paceline.core.kernels.product_override import ProductOverride
from paceline.core.process.user_traceback import format_user_traceback

pytestmark = [
    pytest.mark.slow,  # imports torch's compiler
    pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="this torch has no oneDNN"),
]


@contextmanager
def overridden(*, uses_bf16: bool = False):
    """Yields the shapes that the float32 kernel has computed."""
    shapes = []
    override = ProductOverride()
    override.float32_kernel = lambda *operands: shapes.append(operands[0].shape) or onednn_product(*operands)
    override.uses_bf16 = uses_bf16
    override.install()
    try:
        yield shapes
    finally:
        override._library._destroy()


@pytest.fixture
def model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 256, bias=False), nn.Linear(256, 3))


def batch() -> torch.Tensor:
    return torch.randn(4, 16, 256, generator=torch.Generator().manual_seed(1))


def gradient(model: nn.Module) -> torch.Tensor:
    gradients = torch.autograd.grad(model(batch()).float().square().sum(), list(model.parameters()))
    return torch.cat([each.flatten() for each in gradients])


def relative_error(value: torch.Tensor, expected: torch.Tensor) -> float:
    return float((value - expected).norm() / expected.norm())


def test_large_products_of_both_passes_use_the_kernel(model) -> None:
    expected = gradient(model)
    with overridden() as shapes:
        assert relative_error(gradient(model), expected) < 1e-5
    assert len(shapes) == 5  # two in the forward pass, two for the weights' gradients, and one for an input's


def test_frozen_model_and_evaluation_use_the_kernel(model) -> None:
    with overridden() as shapes:
        with torch.inference_mode():
            model(batch())
        model.requires_grad_(False)(batch())
    assert len(shapes) == 4


@pytest.mark.parametrize("uses_bf16", [False, True])
def test_other_products_are_bitwise_unchanged(model, uses_bf16: bool) -> None:
    def compute():
        weight = model[0].weight
        with torch.autocast("cpu", torch.bfloat16):
            output = model(batch())
        enabled, torch.backends.mkldnn.enabled = torch.backends.mkldnn.enabled, False
        without_onednn = gradient(model)
        torch.backends.mkldnn.enabled = enabled
        scaled = torch.addmm(weight[0], weight, weight, beta=0.5, alpha=2)
        own = weight.detach() @ weight.detach()
        return [
            output,
            without_onednn,
            scaled,
            own,
            torch.addmm(weight, weight, weight),
            weight.double() @ own.double(),
        ]

    expected = compute()
    with overridden(uses_bf16=uses_bf16):
        assert all(map(torch.equal, compute(), expected))


def test_bf16_is_only_for_training(model) -> None:
    expected = gradient(model), model(batch()).detach()
    with overridden(uses_bf16=True):
        assert model(batch()).dtype == torch.float32
        assert 1e-4 < relative_error(gradient(model), expected[0]) < 1e-2
        with torch.no_grad():
            assert relative_error(model(batch()), expected[1]) < 1e-5


def test_threads_compute_the_same_bits(model) -> None:
    with overridden(), ThreadPoolExecutor(3) as pool:
        expected = gradient(model)
        assert all(torch.equal(each, expected) for each in pool.map(gradient, [model] * 9))


def test_second_derivative_is_right(model) -> None:
    def penalty_gradient():
        inputs = batch().requires_grad_()
        (slopes,) = torch.autograd.grad(model(inputs).sum(), inputs, create_graph=True)
        return torch.autograd.grad(slopes.square().sum(), model[0].weight)[0]

    expected = penalty_gradient()
    with overridden():
        assert relative_error(penalty_gradient(), expected) < 1e-5


@pytest.mark.filterwarnings("ignore")
def test_compiler_leaves_the_kernel_alone(model) -> None:
    def forward(inputs):
        for layer in model:
            inputs = layer(inputs)
            torch._dynamo.graph_break()  # within a loop, it makes the whole function run eagerly
        return inputs

    graphs = []
    expected = model(batch())
    with overridden() as shapes:
        whole = torch.compile(model, backend="eager", fullgraph=True)(batch())
        broken = torch.compile(forward, backend=lambda graph, _: graphs.append(graph.code) or graph)(batch())
    assert max(relative_error(each.detach(), expected.detach()) for each in (whole, broken)) < 1e-5
    assert (len(shapes), [code for code in graphs if "mm" in code or "mkldnn" in code]) == (4, [])


def test_wrong_shape_gives_torchs_own_error(model) -> None:
    def traceback() -> str:
        with pytest.raises(RuntimeError) as raised:
            model(torch.zeros(512, 128))
        return format_user_traceback(raised.value)

    expected = traceback()
    with overridden():
        assert traceback() == expected
