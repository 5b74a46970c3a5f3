"""A model on several devices of one process trains as on one device. ``cpu`` twice proves the arithmetic, imitated
devices prove that each tensor is on the right one."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import ConfigError
from paceline.extensions.layouts import multi_gpu_pipeline
from paceline.extensions.layouts.call_overrides import remove_call_overrides
from paceline.extensions.layouts.memory_estimator import MemoryEstimator
from paceline.extensions.layouts.multi_gpu_pipeline import select_stage_devices
from paceline.paces import Local, Pace, Sync
from tests.support.jobs.device_layouts import compare_with_one_device, on_devices, train_text
from tests.support.jobs.driver import run_job
from tests.support.jobs.imitated_device import DEVICE, Gloo
from tests.support.layouts.models import Text, _one_thread, accumulate, steps

__all__ = ["_one_thread"]
CPUS = "cpu", "cpu"
TWO_DEVICES = f"{DEVICE}:0", f"{DEVICE}:1"


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("devices", [CPUS, ("cpu",) * 3, TWO_DEVICES], ids=str)
def test_transformer_trains_as_on_one_device(devices: Sequence[str]) -> None:
    torch.manual_seed(0)
    model = Text()
    difference, (notice,) = compare_with_one_device(model, train_text, devices)
    assert difference < 1e-10
    assert notice.startswith(f"layout pipeline:{len(devices)} · {devices[0]}: ")
    assert notice.endswith("3 micro-batches")
    places = [str(parameter.device) for block in model.blocks for parameter in block.parameters()]
    assert places == sorted(places)
    assert {*places} == {*devices}


@pytest.mark.slow
def test_gradients_are_visible_to_script() -> None:
    """Accumulated, clipped, replaced, with frozen layers, as for layers in other processes."""
    torch.manual_seed(0)
    assert compare_with_one_device(Text(), accumulate, CPUS)[0] < 1e-10


class Noisy(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return nn.functional.dropout(super().forward(x), 0.5, self.training)


def test_dropout_does_not_prevent_micro_batches() -> None:
    model = nn.Sequential(*(Noisy(5, 5) for _ in range(4))).to(DEVICE)
    x = torch.ones(6, 5).to(DEVICE)
    with on_devices(model, TWO_DEVICES) as notices:
        model(x).sum().backward()
    assert notices[0].endswith("3 micro-batches")
    assert model[3].weight.grad.device == torch.device(TWO_DEVICES[1])


class Kernel(nn.Linear):
    """Starts its kernel on the current device, as Triton does."""

    def forward(self, x: Tensor) -> Tensor:
        assert torch.get_device_module(x.device).current_device() == x.device.index
        return super().forward(x)


def test_layers_run_with_own_device_as_current() -> None:
    model = nn.Sequential(*(Kernel(5, 5) for _ in range(4))).to(DEVICE)
    x = torch.ones(6, 5).to(DEVICE)
    with on_devices(model, TWO_DEVICES) as notices:
        model(x).sum().backward()
        model[3](x)
    assert notices[0].endswith("3 micro-batches")


class Masked(nn.Module):
    """Moves a mask to the device of what each layer returns, and computes layers again in the backward pass."""

    class Layer(nn.Linear):
        def forward(self, x: Tensor, mask: Tensor) -> Tensor:
            return super().forward(x) * mask

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(self.Layer(5, 5) for _ in range(4))

    def forward(self, x: Tensor) -> Tensor:
        mask = x > 0
        for layer in self.layers:
            x = checkpoint(layer, x, mask.to(x.device), use_reentrant=False)
        return x


@pytest.mark.slow
def test_model_that_follows_layer_devices_trains_correctly() -> None:
    def loop(model: Any) -> list[float]:
        x = torch.linspace(-1, 2, 30, dtype=torch.float64).view(6, 5).to(model.layers[0].weight.device)
        return steps([x] * 3, lambda output, _: output.square().mean())(model)

    difference, (notice,) = compare_with_one_device(Masked(), loop, TWO_DEVICES)
    assert difference < 1e-10
    assert notice.endswith("3 micro-batches")


class CopyRecorder(TorchDispatchMode):
    """Records to which devices tensors are copied."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[str] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten._to_copy.default:
            self.seen.append(str(kwargs["device"]))
        return func(*args, **(kwargs or {}))


def test_outputs_return_only_after_all_micro_batches_are_sent() -> None:
    """Each copy between two GPUs makes both wait for each other."""
    model = nn.Sequential(*(nn.Linear(5, 5) for _ in range(4))).to(DEVICE)
    x = torch.ones(6, 5).to(DEVICE)
    with on_devices(model, TWO_DEVICES):
        model(x)
        with CopyRecorder() as copies:
            model(x)
    assert copies.seen == [TWO_DEVICES[1]] * 3 + [TWO_DEVICES[0]]


class Collecting(nn.Linear):
    """Appends to a list of the script, and keeps a running mean."""

    def __init__(self, seen: list[int]) -> None:
        super().__init__(5, 5)
        self.register_buffer("mean", torch.zeros(5))
        self.seen = seen

    def forward(self, x: Tensor) -> Tensor:
        self.seen.append(len(x))
        self.mean.mul_(0.9).add_(x.detach().mean(0))
        return super().forward(x) + torch.rand(())


def test_first_batch_trial_has_no_side_effects() -> None:
    """Layers whose output depends on the whole batch, or which count, get it in one piece."""
    seen: list[int] = []
    model = nn.Sequential(*(Collecting(seen) for _ in range(3)))
    plain, numbers = copy.deepcopy(model), torch.get_rng_state()
    expected = plain(torch.ones(6, 5))
    torch.set_rng_state(numbers)
    with on_devices(model, CPUS) as notices:
        assert torch.equal(model(torch.ones(6, 5)), expected)
    assert notices[0].endswith("the batch in one piece")
    assert seen == [6, 6, 6]
    assert torch.equal(model[2].mean, plain[2].mean)


INPUTS = torch.randn(24, 6, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
torch.manual_seed(0)
LAYERS = nn.Sequential(*(nn.Sequential(nn.Linear(6, 6), nn.Tanh()) for _ in range(4))).double()


def train(device: str) -> Any:
    def body(run: Any) -> list[Tensor]:
        model = copy.deepcopy(LAYERS).to(device)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
        model, optimizer, loader = run.wrap(model, optimizer, DataLoader(TensorDataset(INPUTS), batch_size=4))
        for turn in range(run.num_workers + 1):  # workers are threads here: their trials would disturb each other
            run.barrier()
            if turn == run.rank:
                model(INPUTS[:4].to(device))
        for _ in range(2):
            for (x,) in loader:
                optimizer.zero_grad()
                model(x.to(device)).square().mean().backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
        assert model[3][0].weight.device == torch.device(TWO_DEVICES[1] if device == DEVICE else "cpu")
        remove_call_overrides(model)
        return [parameter.detach().cpu() for parameter in model.parameters()]

    return body


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(("pace", "workers"), [(Sync(), 1), (Sync(), 2), (Local(2), 2)], ids=str)
@pytest.mark.local_workers  # remote ones get no devices for stages from tests/support/jobs/driver.py
def test_device_run_matches_cpu_run(pace: Pace, workers: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACELINE_GROUPS", "gloo")  # at sync, the gradients of a single worker stay on the devices
    monkeypatch.setattr(torch.distributed, "ProcessGroupGloo", Gloo)
    options: dict[str, Any] = {"pace": pace, "workers": workers, "assign": "round_robin"}
    expected = run_job(train("cpu"), **options)
    found = run_job(train(DEVICE), layout="pipeline:2:2", **options)
    for there, here in zip(found, expected, strict=True):
        for actual, other in zip(there, here, strict=True):
            torch.testing.assert_close(actual, other, rtol=1e-9, atol=1e-12)


def test_memory_estimate_rejects_gpu_model() -> None:
    with pytest.raises(ConfigError, match="Linear is on a GPU, and only the memory of CPUs is planned"):
        MemoryEstimator(2).install_simulated_pipeline(nn.Linear(5, 5).to(DEVICE), lambda _: None)


def test_unsuitable_devices_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    model = nn.Sequential(nn.Linear(5, 5), nn.Linear(5, 5))
    assert select_stage_devices(model, 2) == []
    model.to(DEVICE)
    assert [*map(str, select_stage_devices(model, 2))] == [*TWO_DEVICES]
    with pytest.raises(ConfigError, match="pipeline:3 needs 3 GPUs for each worker, and this process has 2"):
        select_stage_devices(model, 3)
    model[1].to(TWO_DEVICES[1])
    with pytest.raises(ConfigError, match="must be on imitated:0 before the first batch"):
        select_stage_devices(model, 2)
    monkeypatch.setenv("PACELINE_DEVICES", f"{DEVICE}:1,{DEVICE}:0")
    assert [*map(str, select_stage_devices(model[1], 2))] == [*reversed(TWO_DEVICES)]


def test_cpu_model_needs_gpus_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.cuda, "is_built", lambda: True)
    monkeypatch.setattr(multi_gpu_pipeline, "count_gpus", lambda: 1)
    with pytest.raises(ConfigError, match="needs the GPU hidden"):
        select_stage_devices(nn.Linear(2, 2), 2)
