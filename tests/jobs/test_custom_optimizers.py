"""Optimizers as scripts bring them: n workers at ``sync`` end as one process does on the whole batch."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import ConfigError
from paceline.paces import parse_pace
from tests.support.jobs.driver import run_job

STEPS, BATCH = 6, 4
Make = Callable[[Any], optim.Optimizer]


def make_model(dtype: torch.dtype = torch.float64) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 9), nn.Tanh(), nn.Linear(9, 2)).to(dtype)


def make_loader(batch: int, dtype: torch.dtype = torch.float64) -> Any:
    x = torch.randn(STEPS * 12, 5, generator=torch.Generator().manual_seed(7), dtype=torch.float64)
    return DataLoader(TensorDataset(x.to(dtype), torch.sin(x[:, :2]).to(dtype)), batch_size=batch)


def train(model: nn.Module, optimizer: Any, loader: Any, epochs: int = 2) -> list[float]:
    """All parameters in the end."""
    for _ in range(epochs):
        for x, y in loader:
            optimizer.zero_grad()
            (model(x) - y).pow(2).mean().backward()
            optimizer.step()
    return [value for p in model.parameters() for value in p.flatten().tolist()]


def on_workers(make: Make, workers: int = 2, dtype: torch.dtype = torch.float64, **options: Any) -> list[float]:
    """Returns the parameters of worker 0 after ``train``. Checks that the others have the same."""
    common = make_model(dtype)

    def body(run: Any) -> list[float]:
        model = copy.deepcopy(common)
        loader = make_loader(12 // workers, dtype)
        return train(*run.wrap(model, make(model.parameters()), loader))

    first, *others = run_job(body, workers=workers, **options)
    assert all(other == first for other in others)
    return first


# --- made for GPUs ---


@pytest.mark.slow
@pytest.mark.shared_memory
def test_fused_optimizer_updates_16_bit_parameters() -> None:
    """torch's fused SGD leaves them as they are on the CPU, where the shared parameters are stepped."""
    fused = on_workers(lambda p: optim.SGD(p, lr=0.1, fused=True), dtype=torch.bfloat16)
    assert fused == on_workers(lambda p: optim.SGD(p, lr=0.1), dtype=torch.bfloat16)
    assert fused != train(make_model(torch.bfloat16), None, [])


@pytest.mark.slow
@pytest.mark.shared_memory
def test_capturable_optimizer_follows_rate_changes() -> None:
    """torch refuses ``capturable`` for parameters on the CPU."""

    def scheduled(**options: Any) -> Make:
        def make(parameters: Any) -> optim.Optimizer:
            optimizer = optim.AdamW(parameters, lr=0.01, **options)
            schedule = optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
            optimizer.register_step_post_hook(lambda *_: schedule.step())
            return optimizer

        return make

    assert on_workers(scheduled(capturable=True)) == on_workers(scheduled())


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("how", ["cleared", "replaced"])
@pytest.mark.parametrize("options", [{}, {"servers": 1}, {"elsewhere": True, "hosts": ("", "b")}], ids=str)
def test_momentum_can_be_reset_between_epochs(how: str, options: dict[str, Any]) -> None:
    """As scripts do between tasks, or after a warm restart."""

    def body(run: Any) -> list[float]:
        model, loader = copy.deepcopy(common), make_loader(6 if run else 12)
        optimizer: Any = optim.Adam(model.parameters(), lr=0.05)
        if run is not None:
            model, optimizer, loader = run.wrap(model, optimizer, loader)
        for _ in range(3):
            trained = train(model, optimizer, loader, epochs=1)
            if how == "cleared":
                optimizer.state.clear()
            else:
                optimizer.state = defaultdict(dict)
        return trained

    common = make_model()
    assert run_job(body, **options) == [pytest.approx(body(None), rel=1e-10, abs=1e-12)] * 2


# --- no classes of torch's ---


class TrustRatioOptimizer(optim.Optimizer):
    """Scales by the norm of the whole gradient, as LAMB does, and by what it has learned, as Prodigy does."""

    def __init__(self, params: Any, lr: float, most: float = 1.0) -> None:
        super().__init__(params, {"lr": lr, "most": most, "trust": 1e-2, "steps": 0, "decay": 0.0})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        given = [(p, group) for group in self.param_groups for p in group["params"] if p.grad is not None]
        norm = torch.stack([p.grad.norm() for p, _ in given]).norm().item()
        for p, group in given:
            state = self.state[p]
            if not state:
                state["from"] = p.clone()
            p.mul_(1 - group["decay"])
            p.sub_(p.grad, alpha=group["lr"] * self.param_groups[0]["trust"] * min(1.0, self.defaults["most"] / norm))
        moved = torch.stack([(p - self.state[p]["from"]).norm() for p, _ in given]).norm().item()
        for group in self.param_groups:
            group["steps"] += 1
            group["trust"] = max(group["trust"], moved * group["steps"])


def make_trust_ratio_optimizer(parameters: Any) -> optim.Optimizer:
    """Makes two groups. The first parameter has no gradient, and a schedule changes a setting that the class does not
    change."""
    first, *others = parameters
    first.requires_grad_(False)
    optimizer = TrustRatioOptimizer([{"params": [first, others[0]]}, {"params": others[1:], "decay": 0.01}], lr=0.5)
    schedule = optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    optimizer.register_step_post_hook(lambda *_: schedule.step())
    return optimizer


@pytest.mark.sampled
@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize("servers", [0, 1, 2])
def test_global_norm_optimizer_matches_single_process(workers: int, servers: int) -> None:
    model = make_model()
    alone = train(model, make_trust_ratio_optimizer(model.parameters()), make_loader(12))
    assert on_workers(make_trust_ratio_optimizer, workers, servers=servers) == pytest.approx(
        alone, rel=1e-10, abs=1e-12
    )


class StepSumOptimizer(optim.Optimizer):
    """Adds the numbers of its steps to its parameter."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {"number": 0})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            group["number"] += 1
            for p in group["params"]:
                p.add_(group["number"])


@pytest.mark.parametrize("servers", [0, 2])
@pytest.mark.parametrize("pace", ["quorum:1", "async"])
def test_optimizer_state_carries_over_between_updaters(pace: str, servers: int) -> None:
    def body(run: Any) -> float:
        weight = nn.Parameter(torch.zeros(1, dtype=torch.float64))
        optimizer, loader = run.wrap(
            StepSumOptimizer([weight]), DataLoader(TensorDataset(torch.arange(30)), batch_size=1)
        )
        for _ in loader:
            weight.grad = torch.ones_like(weight)
            optimizer.step()
        run.barrier()
        return weight.item()

    assert run_job(body, workers=3, servers=servers, pace=parse_pace(pace)) == [30 * 31 / 2] * 3


def test_param_group_changes_are_visible_saved_and_loaded() -> None:
    def body(run: Any) -> tuple[Any, ...]:
        weight = nn.Parameter(torch.zeros(1, dtype=torch.float64))
        optimizer = run.wrap(StepSumOptimizer([weight]))
        seen, saved = [], {}
        for number in range(6):
            if number == 4:
                run.barrier()  # the first who loads does so for all
                optimizer.load_state_dict(saved)
            weight.grad = torch.ones_like(weight)
            optimizer.step()
            seen.append(optimizer.param_groups[0]["number"])
            if number == 1:
                saved = copy.deepcopy(optimizer.state_dict())
        return seen, saved["state"], saved["param_groups"][0]["number"], weight.item()

    assert run_job(body) == [([1, 2, 3, 4, 3, 4], {}, 2, 17.0)] * 2


def test_rate_set_after_last_step_is_saved() -> None:
    """The rate is set as schedulers do it. The number of steps is the one that the last step has left."""

    def body(run: Any) -> tuple[float, int]:
        weight = nn.Parameter(torch.ones(2, dtype=torch.float64))
        optimizer = run.wrap(TrustRatioOptimizer([weight], lr=0.5))
        weight.grad = torch.ones_like(weight)
        optimizer.step()
        optimizer.param_groups[0]["lr"] = 0.25
        (group,) = optimizer.state_dict()["param_groups"]
        return group["lr"], group["steps"]

    assert run_job(body) == [(0.25, 1)] * 2


class ScheduleFree(optim.Optimizer):
    """Schedule-free: ``eval()`` moves the parameters to the mean of all that they were, ``train()`` back."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {"lr": 0.1, "is_training": False, "steps": 0})

    def train(self) -> None:
        self._switch(is_training=True)

    def eval(self) -> None:
        self._switch(is_training=False)

    @torch.no_grad()
    def _switch(self, *, is_training: bool) -> None:
        for group in self.param_groups:
            if group["is_training"] is not is_training:
                for p in group["params"]:
                    if "mean" in self.state[p]:
                        p.add_(self.state[p]["mean"], alpha=-1.0 if is_training else 1.0)
            group["is_training"] = is_training

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            if not group["is_training"]:
                raise RuntimeError("call train() first")
            group["steps"] += 1
            for p in group["params"]:
                state = self.state[p]
                if not state:
                    state["mean"] = torch.zeros_like(p)
                p.sub_(p.grad, alpha=group["lr"])
                state["mean"].lerp_(p, 1 / group["steps"])


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("servers", [0, 1])
def test_schedule_free_optimizer_has_state_in_train_and_eval(servers: int) -> None:
    def steps(model: nn.Module, optimizer: Any, loader: Any) -> list[float]:
        seen = []
        for _ in range(3):
            optimizer.train()
            train(model, optimizer, loader, epochs=1)
            optimizer.eval()
            seen += train(model, optimizer, loader, epochs=0)
        return seen

    common = make_model()

    def body(run: Any) -> list[float]:
        model = copy.deepcopy(common)
        return steps(*run.wrap(model, ScheduleFree(model.parameters()), make_loader(6)))

    results = run_job(body, servers=servers)
    alone = steps(common, ScheduleFree(common.parameters()), make_loader(12))
    assert results[0] == pytest.approx(alone, rel=1e-10, abs=1e-12)
    assert results[1] == results[0]


class LazySetup(optim.Optimizer):
    """Keeps flags and a tensor in its group, and None in the state of vectors, as torch-optimi 0.3 does."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {"is_ready": None, "is_slow": False})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            if group["is_ready"] is not True:
                group.update(is_ready=True, count=torch.tensor(0))
            rate = (0.05 if group["is_slow"] else 0.2) / int(group["count"].add_(1))
            group["is_slow"] = 5 < int(group["count"]) < 9  # later than any trial step
            for p in group["params"]:
                state = self.state[p]
                if "scale" not in state:
                    state.update(speed=torch.zeros_like(p), scale=p.abs() if p.ndim > 1 else None)
                speed = state["speed"].lerp_(p.grad, 0.5)
                p.sub_(speed if state["scale"] is None else speed * state["scale"], alpha=rate)


@pytest.mark.parametrize("options", [{}, {"servers": 1}, {"elsewhere": True, "hosts": ("", "b")}], ids=str)
def test_flags_and_none_in_optimizer_match_single_process(options: dict[str, Any]) -> None:
    model = make_model()
    alone = train(model, LazySetup(model.parameters()), make_loader(12))
    assert on_workers(LazySetup, **options) == pytest.approx(alone, rel=1e-10, abs=1e-12)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.local_workers
@pytest.mark.parametrize("when", ["before_wrap", "after_wrap"])
def test_flags_and_group_tensor_are_saved_and_loaded(when: str) -> None:
    def body(wrap: Callable[[Any], Any], batch: int) -> list[float]:
        model, loader = wrap(copy.deepcopy(common)), wrap(make_loader(batch))
        first = wrap(LazySetup(model.parameters()))
        train(model, first, loader, epochs=1)
        assert first.param_groups[0]["is_slow"] is True
        saved = copy.deepcopy(first.state_dict())
        assert saved["state"][1].keys() == {"speed", "scale"}
        second = LazySetup(model.parameters())
        (wrap(second) if when == "after_wrap" else second).load_state_dict(saved)
        return train(model, second if when == "after_wrap" else wrap(second), loader, epochs=1)

    common = make_model()
    alone = body(lambda item: item, 12)
    assert run_job(lambda run: body(run.wrap, 6)) == [pytest.approx(alone, rel=1e-10, abs=1e-12)] * 2


class Reducing(StepSumOptimizer):
    def step(self, closure: Any = None) -> None:
        torch.distributed.all_reduce(torch.ones(1))


def test_collective_in_step_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"Reducing uses torch\.distributed in its step") as caught:
        on_workers(Reducing)
    assert "single device" in caught.value.fix


class ListStateOptimizer(StepSumOptimizer):
    def step(self, closure: Any = None) -> None:
        super().step()
        for group in self.param_groups:
            for p in group["params"]:
                self.state[p]["seen"] = [group["number"]]


class Counting(StepSumOptimizer):
    def __init__(self, params: Any) -> None:
        super().__init__(params)
        self.count = 0

    def step(self, closure: Any = None) -> None:
        super().step()
        self.count += 1


@pytest.mark.parametrize(
    ("make", "what"),
    [(ListStateOptimizer, "the optimizer's state 'seen' is a list"), (Counting, "Counting changes 'count' in step()")],
)
@pytest.mark.local_workers  # remote workers take no classes with attributes
def test_untransferable_state_is_rejected_unless_steps_are_local(make: Make, what: str) -> None:
    with pytest.raises(ConfigError) as caught:
        on_workers(make)
    assert what in caught.value.what
    assert "--pace local:8" in caught.value.fix
    on_workers(make, pace=parse_pace("local:2"))


# --- optimizers that wrap others ---


class SAM(optim.Optimizer):
    """Sharpness-aware minimization, as it is usually written."""

    def __init__(self, params: Any, radius: float) -> None:
        super().__init__(params, {"radius": radius})
        self.base = optim.SGD(self.param_groups, lr=0.1, momentum=0.9)
        self.param_groups = self.base.param_groups

    @torch.no_grad()
    def first_step(self) -> None:
        given = [p for group in self.param_groups for p in group["params"]]
        norm = torch.stack([p.grad.norm() for p in given]).norm()
        for p in given:
            self.state[p]["before"] = p.data.clone()
            p.add_(p.grad, alpha=self.param_groups[0]["radius"] / norm.item())

    @torch.no_grad()
    def second_step(self) -> None:
        for p, state in self.state.items():
            p.data = state["before"]
        self.base.step()

    def step(self, closure: Any = None) -> None:
        raise RuntimeError("call first_step and second_step")


def train_with_sam(model: nn.Module, optimizer: Any, loader: Any, parts: int = 1) -> list[float]:
    """``parts``: the batch is that of this many workers, and each climbs by its own part of it."""
    for x, y in loader:
        second = [torch.zeros_like(p) for p in model.parameters()]
        for place in range(parts):
            given = x.chunk(parts)[place], y.chunk(parts)[place]
            for climbs in (True, False):
                optimizer.zero_grad()
                (model(given[0]) - given[1]).pow(2).mean().backward()
                if climbs:
                    optimizer.first_step()
            for total, p in zip(second, model.parameters(), strict=True):
                assert p.grad is not None
                total += p.grad / parts
                if parts > 1:
                    p.data = optimizer.state[p]["before"]
        for total, p in zip(second, model.parameters(), strict=True):
            p.grad = total
        optimizer.second_step()
    return [value for p in model.parameters() for value in p.flatten().tolist()]


@pytest.mark.parametrize("workers", [1, 2, 3])
def test_sam_ascends_on_local_batch(workers: int) -> None:
    common = make_model()

    def body(run: Any) -> list[float]:
        model = copy.deepcopy(common)
        return train_with_sam(*run.wrap(model, SAM(model.parameters(), 0.5), make_loader(12 // workers)))

    result = run_job(body, workers=workers)[0]
    alone = train_with_sam(common, SAM(common.parameters(), 0.5), make_loader(12), workers)
    assert result == pytest.approx(alone, rel=1e-10, abs=1e-12)


class Lookahead(optim.Optimizer):
    """Moves halfway back to slow weights at every third step. Like accelerate's wrapper, it has no state as torch keeps
    it."""

    def __init__(self, params: Any) -> None:
        params = list(params)
        self.fast = [optim.Adam(params[:2], lr=0.01), optim.SGD(params[2:], lr=0.1)]
        self.slow = {p: p.detach().clone() for p in params}
        self.steps = 0

    @property
    def param_groups(self) -> Any:
        return [group for optimizer in self.fast for group in optimizer.param_groups]

    def zero_grad(self, set_to_none: bool = True) -> None:
        for optimizer in self.fast:
            optimizer.zero_grad(set_to_none)

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for optimizer in self.fast:
            optimizer.step()
        self.steps += 1
        for p, slow in self.slow.items() if self.steps % 3 == 0 else ():
            p.copy_(slow.lerp_(p, 0.5))


@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize("servers", [0, 1])
def test_wrapper_optimizer_changes_take_effect(workers: int, servers: int) -> None:
    model = make_model()
    alone = train(model, Lookahead(model.parameters()), make_loader(12))
    assert on_workers(Lookahead, workers, servers=servers) == pytest.approx(alone, rel=1e-10, abs=1e-12)


# --- several over the same parameters ---


def train_in_phases(net: Any, wrap: Callable[[Any], Any], loader: Any) -> list[float]:
    """Trains the last layer alone, then everything with a new optimizer. Gradients are clipped."""
    for trained, rate in ((net[2], 0.05), (net, 0.01)):
        net[0].requires_grad_(trained is net)
        optimizer = wrap(optim.Adam(trained.parameters(), lr=rate))
        for x, y in loader:
            optimizer.zero_grad()
            (net(x) - y).pow(2).mean().backward()
            nn.utils.clip_grad_norm_(net.parameters(), 0.1)
            optimizer.step()
    return [value for p in net.parameters() for value in p.flatten().tolist()]


def train_alternating_tasks(net: Any, wrap: Callable[[Any], Any], loader: Any) -> list[float]:
    """Trains two tasks with a common body. Each has an optimizer for the body and its own head."""
    heads = [copy.deepcopy(net[2]) for _ in range(2)]
    optimizers = [wrap(optim.Adam([*net[0].parameters(), *head.parameters()], lr=0.02)) for head in heads]
    for x, y in loader:
        for task, (head, optimizer) in enumerate(zip(heads, optimizers, strict=True)):
            optimizer.zero_grad()
            (head(net[1](net[0](x))) - y * task).pow(2).mean().backward()
            nn.utils.clip_grad_norm_([*net[0].parameters(), *head.parameters()], 0.1)
            optimizer.step()
    return [value for part in (net[0], *heads) for p in part.parameters() for value in p.flatten().tolist()]


@pytest.mark.sampled
@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize("servers", [0, 1])
@pytest.mark.parametrize("trains", [train_in_phases, train_alternating_tasks])
def test_several_optimizers_can_share_parameters(
    trains: Callable[..., list[float]], workers: int, servers: int
) -> None:
    common = make_model()
    results = run_job(
        lambda run: trains(copy.deepcopy(common), run.wrap, run.wrap(make_loader(12 // workers))),
        workers=workers,
        servers=servers,
    )
    alone = trains(common, lambda optimizer: optimizer, make_loader(12))
    assert results[0] == pytest.approx(alone, rel=1e-10, abs=1e-12)
    assert all(result == results[0] for result in results)
