"""What is known of optimizer classes: their state, their settings, their clones, and those that cannot be shared."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import distributed, nn, optim
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.testing._internal.distributed.fake_pg import FakeStore

from paceline.core.params import optimizer_probe, optimizers
from paceline.core.params.closure_probe import check_required_closure
from paceline.core.params.flat_layout import FlatLayout, build_layout
from paceline.core.params.optimizers import OptimizerStateItem
from paceline.errors import ConfigError

OptimizerFactory = Callable[[Any], optim.Optimizer]

# class -> how to make one that keeps all the state it can
OPTIMIZERS: dict[str, OptimizerFactory] = {
    "SGD": lambda p: optim.SGD(p, lr=0.1, momentum=0.9, nesterov=True),
    "Adam": lambda p: optim.Adam(p, amsgrad=True),
    "AdamW": lambda p: optim.AdamW(p, amsgrad=True),
    "RMSprop": lambda p: optim.RMSprop(p, momentum=0.5, centered=True),
    "Adagrad": lambda p: optim.Adagrad(p, initial_accumulator_value=0.5),
    "Adadelta": lambda p: optim.Adadelta(p),
    "Adamax": lambda p: optim.Adamax(p),
    "NAdam": lambda p: optim.NAdam(p),
    "RAdam": lambda p: optim.RAdam(p),
    "ASGD": lambda p: optim.ASGD(p),
    "Rprop": lambda p: optim.Rprop(p),
    "Adafactor": lambda p: optim.Adafactor(p),
}
if hasattr(optim, "Muon"):
    OPTIMIZERS["Muon"] = lambda p: optim.Muon(p)  # matrices only
NON_ELEMENTWISE = {"Adafactor", "Muon"}
REJECTED = {"LBFGS", "SparseAdam"}


def parameters(kind: str) -> list[torch.Tensor]:
    """A matrix, and what else the class takes."""
    shapes = [(4, 3), (2, 5)] if kind == "Muon" else [(4, 3), (5,), (1,), ()]
    found = [torch.nn.Parameter(torch.randn(shape, dtype=torch.float64)) for shape in shapes]
    for parameter in found:
        parameter.grad = torch.randn_like(parameter)
    return found


def make_layout(optimizer: optim.Optimizer) -> FlatLayout:
    numbered = [(g, p) for g, group in enumerate(optimizer.param_groups) for p in group["params"]]
    return build_layout((f"p{i}", g, p.detach()) for i, (g, p) in enumerate(numbered))


def state_items(optimizer: optim.Optimizer) -> tuple[OptimizerStateItem, ...]:
    kind = type(optimizer)
    flat = [p for group in optimizer.param_groups for p in group["params"]]
    return optimizer_probe.describe_optimizer_state(
        make_layout(optimizer),
        optimizers.decode_hyperparameters(optimizers.encode_hyperparameters(optimizers.get_hyperparameters(optimizer))),
        lambda groups: optimizers.clone_optimizer(vars(optimizer), kind, groups),
        [optimizer.state.get(p) or {} for p in flat],
        elementwise=optimizers.is_elementwise(kind),
    )


def test_every_torch_optimizer_is_supported_or_rejected() -> None:
    classes = {name for name in dir(optim) if isinstance(getattr(optim, name), type)} - {"Optimizer"}
    assert classes == {*OPTIMIZERS, *REJECTED}, "a class of torch.optim is neither in the tests nor refused"


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_only_elementwise_optimizers_split_parameters(name: str) -> None:
    """Stepping two halves is stepping the whole, for exactly the classes said to be elementwise."""
    kind = getattr(optim, name)
    assert optimizers.is_elementwise(kind) is (name not in NON_ELEMENTWISE)
    if name in NON_ELEMENTWISE:
        return
    torch.manual_seed(0)
    whole = torch.randn(128, dtype=torch.float64)
    halves = [whole[:64].clone(), whole[64:].clone()]
    one, two = OPTIMIZERS[name]([whole]), OPTIMIZERS[name](halves)
    for _ in range(4):
        whole.grad = torch.randn(128, dtype=torch.float64)
        for half, part in zip(halves, (whole.grad[:64], whole.grad[64:]), strict=True):
            half.grad = part.clone()
        one.step()
        two.step()
    assert torch.equal(whole, torch.cat(halves))


def test_subclass_is_not_elementwise() -> None:
    class Subclass(optim.SGD):
        pass

    assert not optimizers.is_elementwise(Subclass)


# --- state ---


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("stepped", [False, True])
def test_state_is_described_before_and_after_first_step(name: str, stepped: bool) -> None:
    """The oracle is the class itself: keys, dtypes and shapes as they are after a real step."""
    torch.manual_seed(0)
    asked = OPTIMIZERS[name](parameters(name))
    if stepped:
        asked.step()
    items = state_items(asked)
    torch.manual_seed(0)
    real = OPTIMIZERS[name](parameters(name))
    real.step()
    flat = [p for group in real.param_groups for p in group["params"]]
    expected = {}
    for index, parameter in enumerate(flat):
        for key, value in real.state[parameter].items():
            if value is not None:
                expected[index, key] = value
    assert {(item.param_index, item.key) for item in items} == set(expected)
    for item in items:
        value = expected[item.param_index, item.key]
        if isinstance(value, torch.Tensor):
            assert getattr(torch, item.dtype) == value.dtype
            assert item.shape == tuple(value.shape)
            numbers = (
                SCALARS
                if name not in NON_ELEMENTWISE
                else ("step", "variance")
                if flat[item.param_index].ndim == 0
                else ("step",)
            )
            assert (item.kind == "like") is (value.shape == flat[item.param_index].shape and item.key not in numbers)
        else:
            assert item.kind == {int: "int", float: "float", bool: "int"}[type(value)]


SCALARS = ("step", "eta", "mu", "mu_product")  # one number a parameter, also of a parameter that is one number


def test_state_keys_depend_on_settings() -> None:
    plain = optim.SGD(parameters("SGD"), lr=0.1)
    assert state_items(plain) == ()
    groups = [{"params": [p], "momentum": m} for p, m in zip(parameters("SGD"), (0.0, 0.9, 0.0, 0.5), strict=True)]
    mixed = optim.SGD(groups, lr=0.1)
    assert [(item.param_index, item.key) for item in state_items(mixed)] == [
        (1, "momentum_buffer"),
        (3, "momentum_buffer"),
    ]


def test_probing_does_not_modify_optimizer() -> None:
    torch.manual_seed(0)
    given_ = parameters("AdamW")
    optimizer = optim.AdamW(given_)
    before = (
        [p.detach().clone() for p in given_],
        [p.grad.clone() for p in given_],
        copy.deepcopy(optimizer.state_dict()),
    )
    state_items(optimizer)
    assert all(torch.equal(p, was) for p, was in zip(given_, before[0], strict=True))
    assert all(torch.equal(p.grad, was) for p, was in zip(given_, before[1], strict=True))
    assert optimizer.state_dict() == before[2]
    assert not optimizer.state


def test_fused_step_is_float32_for_any_default_dtype() -> None:
    before = torch.get_default_dtype()
    torch.set_default_dtype(torch.float64)
    try:
        items = state_items(optim.AdamW(parameters("AdamW"), fused=True))
    finally:
        torch.set_default_dtype(before)
    assert {item.dtype for item in items if item.key == "step"} == {"float32"}


class CustomStateOptimizer(optim.Optimizer):
    """Keeps a Python int, a float, and a tensor of a shape of its own."""

    def __init__(self, params: Any, extra: Any = None) -> None:
        self.extra = extra
        super().__init__(params, {"lr": 0.1})

    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                state["count"] = state.get("count", 0) + 1
                state["rate"] = 0.5
                state["rows"] = torch.zeros(p.shape[:1])
                state["nothing"] = None
                if self.extra is not None:
                    state["extra"] = self.extra


def test_custom_optimizer_state_may_have_scalars_and_any_shape() -> None:
    optimizer = CustomStateOptimizer([torch.zeros(4, 3)])
    assert state_items(optimizer) == (
        OptimizerStateItem(0, "count", "int", "float64", ()),
        OptimizerStateItem(0, "rate", "float", "float64", ()),
        OptimizerStateItem(0, "rows", "tensor", "float32", (4,)),
    )


def test_unshareable_state_is_rejected_by_key() -> None:
    with pytest.raises(ConfigError, match="the optimizer's state 'extra' is a list; it must be a tensor or a number"):
        state_items(CustomStateOptimizer([torch.zeros(4, 3)], extra=[1, 2]))


def test_lbfgs_is_rejected_with_alternative() -> None:
    with pytest.raises(ConfigError, match="LBFGS") as caught:
        check_required_closure(optim.LBFGS([torch.zeros(1)]))
    assert "Adam" in caught.value.fix


def test_fsdp2_model_is_rejected_by_name() -> None:
    distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=4)
    try:
        model = nn.Linear(8, 16)
        fully_shard(model, mesh=init_device_mesh("cpu", (4,)))
        with pytest.raises(ConfigError, match="fully_shard"):
            optimizers.check_optimizer_supported(optim.SGD(model.parameters(), lr=0.1))
    finally:
        distributed.destroy_process_group()


def test_sparse_adam_with_dense_parameter_is_rejected_by_name() -> None:
    optimizer = optim.SparseAdam([torch.zeros(4, 2), torch.zeros(5)])
    table, bias = optimizer.param_groups[0]["params"]
    both = build_layout([("table", 0, table), ("bias", 0, bias)], {id(table)})
    with pytest.raises(ConfigError, match="SparseAdam has bias, whose gradient is dense") as caught:
        optimizers.reject_sparse_adam_dense_params(optimizer, both)
    assert "Adam for the other parameters" in caught.value.fix
    optimizers.reject_sparse_adam_dense_params(optimizer, build_layout([("table", 0, table)], {id(table)}))


SPARSE_OPTIMIZERS: dict[str, tuple[Callable[[Any], optim.Optimizer], bool]] = {
    "SGD": (lambda p: optim.SGD(p, lr=0.1), True),
    "SGD foreach": (lambda p: optim.SGD(p, lr=0.1, foreach=True), True),
    "SGD with momentum": (lambda p: optim.SGD(p, lr=0.1, momentum=0.9), False),
    "Adagrad": (lambda p: optim.Adagrad(p, lr=0.1), True),
    "SparseAdam": (lambda p: optim.SparseAdam(p), True),
}


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("name", SPARSE_OPTIMIZERS)
@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
def test_sparse_gradients_are_accepted_with_dense_state(name: str, dtype: torch.dtype) -> None:
    """SGD's momentum would be a sparse tensor that grows: such gradients are exchanged dense."""
    make, expected = SPARSE_OPTIMIZERS[name]
    table = torch.zeros(4, 2, dtype=dtype)
    optimizer = make([table])
    group = optimizers.get_hyperparameters(optimizer)[0]
    before = copy.deepcopy(optimizer.state[table])
    assert optimizer_probe.supports_sparse_update(optimizer, table, group) is expected
    assert optimizer.state[table].keys() == before.keys()
    assert all(torch.equal(value, before[key]) for key, value in optimizer.state[table].items())
    for row in (1, 3):
        gradient = torch.zeros(4, 2, dtype=dtype)
        gradient[row] = 1.0
        table.grad = gradient.to_sparse(1)
        optimizer.step()
    assert optimizer_probe.supports_sparse_update(optimizer, table, group) is expected, (
        "after steps alone the answer is another"
    )


DENSE_ONLY_OPTIMIZERS: dict[str, Callable[[Any], optim.Optimizer]] = {
    **{name: OPTIMIZERS[name] for name in OPTIMIZERS if name not in ("SGD", "Adagrad")},
    "SGD with weight decay": lambda p: optim.SGD(p, lr=0.1, weight_decay=0.1),
    "Adagrad with weight decay": lambda p: optim.Adagrad(p, weight_decay=0.1),
    "Adagrad fused": lambda p: optim.Adagrad(p, fused=True),
}


@pytest.mark.parametrize("name", DENSE_ONLY_OPTIMIZERS)
def test_unsupported_sparse_optimizer_is_rejected_with_alternative(name: str) -> None:
    table = torch.zeros(4, 2)
    optimizer = DENSE_ONLY_OPTIMIZERS[name]([table])
    with pytest.raises(ConfigError, match="cannot train an embedding with sparse=True") as caught:
        optimizer_probe.supports_sparse_update(optimizer, table, optimizers.get_hyperparameters(optimizer)[0])
    assert type(optimizer).__name__ in caught.value.what
    assert "SparseAdam" in caught.value.fix


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_supported_optimizers_are_accepted(name: str) -> None:
    optimizers.check_optimizer_supported(OPTIMIZERS[name](parameters(name)))


# --- settings ---

PLAIN = st.one_of(
    st.none(), st.booleans(), st.integers(-(2**53), 2**53), st.floats(allow_nan=False), st.text(max_size=5)
)
NAMES = st.text(max_size=8).filter(lambda name: name not in ("params", "param_names"))
SETTINGS = st.dictionaries(NAMES, PLAIN | st.lists(PLAIN, max_size=3).map(tuple), max_size=5)


@given(st.lists(SETTINGS, max_size=3))
def test_settings_round_trip_including_tuples(groups: list[dict[str, Any]]) -> None:
    optimizer = optim.SGD([torch.zeros(1)], lr=0.1)
    optimizer.param_groups = [{"params": [], "param_names": [], **group} for group in groups]
    assert (
        optimizers.decode_hyperparameters(optimizers.encode_hyperparameters(optimizers.get_hyperparameters(optimizer)))
        == groups
    )


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_every_optimizer_steps_with_decoded_settings(name: str) -> None:
    torch.manual_seed(0)
    original = OPTIMIZERS[name](parameters(name))
    torch.manual_seed(0)
    reference = OPTIMIZERS[name](parameters(name))
    for group, wired in zip(
        reference.param_groups,
        optimizers.decode_hyperparameters(optimizers.encode_hyperparameters(optimizers.get_hyperparameters(reference))),
        strict=True,
    ):
        assert {key: value for key, value in group.items() if key != "params"} == wired
        group.update(wired)
    original.step()
    reference.step()
    pairs = zip(original.param_groups[0]["params"], reference.param_groups[0]["params"], strict=True)
    assert all(torch.equal(a, b) for a, b in pairs)


NUMBERS = {
    "tensor": torch.tensor(0.25),
    "numpy float64": np.float64(0.25),  # what a schedule written with np.cos leaves in a group
    "numpy float32": np.float32(0.25),
    "numpy array of no dimension": np.array(0.25),
}


@pytest.mark.parametrize("kind", NUMBERS)
def test_tensor_and_numpy_settings_encode_as_numbers(kind: str) -> None:
    optimizer = optim.AdamW([torch.zeros(1)])
    optimizer.param_groups[0] |= {"lr": NUMBERS[kind], "betas": (NUMBERS[kind], 0.999)}
    (wired,) = optimizers.decode_hyperparameters(
        optimizers.encode_hyperparameters(optimizers.get_hyperparameters(optimizer))
    )
    assert (wired["lr"], wired["betas"]) == (0.25, (0.25, 0.999))


def test_numpy_integer_setting_stays_int() -> None:
    optimizer = optim.SGD([torch.zeros(1)], lr=0.1)
    optimizer.param_groups[0]["every"] = np.int64(7)
    (wired,) = optimizers.decode_hyperparameters(
        optimizers.encode_hyperparameters(optimizers.get_hyperparameters(optimizer))
    )
    assert wired["every"] == 7
    assert isinstance(wired["every"], int)


@pytest.mark.parametrize("value", [math.inf, -math.inf, 1e-300])
def test_extreme_learning_rates_round_trip(value: float) -> None:
    optimizer = optim.SGD([torch.zeros(1)], lr=0.1)
    optimizer.param_groups[0]["lr"] = value
    assert (
        optimizers.decode_hyperparameters(optimizers.encode_hyperparameters(optimizers.get_hyperparameters(optimizer)))[
            0
        ]["lr"]
        == value
    )


@pytest.mark.parametrize(
    "value",
    [object(), lambda step: step, 2**80, torch.zeros(2)],
    ids=["an object", "a function", "a number of 80 bits", "a tensor of two values"],
)
def test_unserializable_setting_raises_config_error(value: Any) -> None:
    optimizer = optim.SGD([torch.zeros(1)], lr=0.1)
    optimizer.param_groups[0]["mine"] = value
    with pytest.raises(ConfigError, match="a value that cannot be sent"):
        optimizers.encode_hyperparameters(optimizers.get_hyperparameters(optimizer))


# --- clones ---


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("as_server", [False, True])
def test_clone_steps_identically_and_shares_nothing(name: str, as_server: bool) -> None:
    torch.manual_seed(0)
    original = OPTIMIZERS[name](parameters(name))
    wired = optimizers.decode_hyperparameters(
        optimizers.encode_hyperparameters(optimizers.get_hyperparameters(original))
    )
    others = [p.detach().clone().requires_grad_() for p in original.param_groups[0]["params"]]
    source = {} if as_server else vars(original)
    clone = optimizers.clone_optimizer(source, type(original), [{**wired[0], "params": others}])
    assert type(clone) is type(original)
    assert vars(clone).keys() >= vars(torch.optim.Optimizer(others, {})).keys()
    assert not clone.state
    before = copy.deepcopy(original.state_dict()), [p.detach().clone() for p in original.param_groups[0]["params"]]
    gradients = [[torch.randn_like(p) for p in others] for _ in range(3)]
    for step in gradients:
        for p, gradient in zip(others, step, strict=True):
            p.grad = gradient.clone()
        if name != "Adagrad" or clone.state:  # Adagrad makes its state when constructed; a shard brings it
            clone.step()
        else:
            for p in others:
                clone.state[p] = copy.deepcopy(original.state[original.param_groups[0]["params"][len(clone.state)]])
            clone.step()
    assert original.state_dict()["param_groups"] == before[0]["param_groups"]
    assert all(torch.equal(p, was) for p, was in zip(original.param_groups[0]["params"], before[1], strict=True))
    for step in gradients:
        for p, gradient in zip(original.param_groups[0]["params"], step, strict=True):
            p.grad = gradient.clone()
        original.step()
    assert all(torch.equal(p, other) for p, other in zip(original.param_groups[0]["params"], others, strict=True))


def test_clone_drops_hooks_and_patched_step() -> None:
    called = []
    original = optim.SGD([torch.zeros(1)], lr=0.1)
    original.register_step_pre_hook(lambda *_: called.append("pre"))
    original.register_step_post_hook(lambda *_: called.append("post"))
    original.register_state_dict_pre_hook(lambda *_: called.append("state"))
    original.step = lambda closure=None: called.append("step")  # type: ignore[method-assign]  # what wrap does
    clone = optimizers.clone_optimizer(
        vars(original), type(original), [{**original.param_groups[0], "params": [torch.zeros(1)]}]
    )
    clone.step()
    clone.state_dict()
    assert called == []


def test_clone_hooks_do_not_affect_original() -> None:
    original = optim.SGD([torch.zeros(1)], lr=0.1)
    clone = optimizers.clone_optimizer(
        vars(original), type(original), [{**original.param_groups[0], "params": [torch.zeros(1)]}]
    )
    clone.register_step_pre_hook(lambda *_: None)
    assert not original._optimizer_step_pre_hooks


def test_clone_keeps_custom_attributes() -> None:
    original = CustomStateOptimizer([torch.zeros(4, 3)], extra=2.5)
    other = torch.zeros(4, 3)
    clone = optimizers.clone_optimizer(vars(original), CustomStateOptimizer, [{"lr": 0.1, "params": [other]}])
    clone.step()
    assert clone.state[other]["extra"] == 2.5


# --- classes by name ---


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_find_class_resolves_class_path(name: str) -> None:
    kind = getattr(optim, name)
    assert optimizers.import_optimizer_class(optimizers.class_path(kind)) is kind


def test_find_class_resolves_nested_class(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(optim, "Outer", type("Outer", (), {"Inner": optim.SGD}), raising=False)
    assert optimizers.import_optimizer_class("torch.optim:Outer.Inner") is optim.SGD


@pytest.mark.parametrize(
    "path",
    [
        "__main__:Mine",
        "no_such_module_here:Mine",
        "torch.optim:NoSuchClass",
        "torch.optim:lr_scheduler",
        "torch.optim:make.<locals>.Mine",
    ],
)
def test_unimportable_class_raises_config_error(path: str) -> None:
    with pytest.raises(ConfigError, match="servers cannot import the optimizer class") as caught:
        optimizers.import_optimizer_class(path)
    assert "--servers 0" in caught.value.fix


# --- fused kernels ---


@pytest.mark.parametrize(
    ("kind", "group", "dtypes", "device", "chosen"),
    [
        (optim.AdamW, {}, [torch.float32], "cpu", True),
        (optim.SGD, {"fused": None, "foreach": None}, [torch.float32, torch.float64], "cpu", True),
        (optim.AdamW, {"fused": False}, [torch.float32], "cpu", False),
        (optim.AdamW, {"foreach": True}, [torch.float32], "cpu", False),
        (optim.AdamW, {"foreach": False}, [torch.float32], "cpu", False),
        (optim.AdamW, {"fused": True}, [torch.float32], "cpu", True),
        (optim.SGD, {"fused": True}, [torch.bfloat16], "cpu", False),
        (optim.AdamW, {"differentiable": True}, [torch.float32], "cpu", False),
        (optim.AdamW, {}, [torch.float32, torch.bfloat16], "cpu", False),
        (optim.AdamW, {}, [torch.float16], "cpu", False),
        (optim.AdamW, {}, [torch.complex64], "cpu", False),
        (optim.AdamW, {}, [torch.float32], "cuda", False),
        (optim.SGD, {"momentum": 0.9, "dampening": 0.1}, [torch.float32], "cpu", False),
        (optim.RMSprop, {}, [torch.float32], "cpu", False),
        (type("Mine", (optim.AdamW,), {}), {}, [torch.float32], "cpu", False),
    ],
)
def test_fused_kernel_is_chosen_when_applicable(
    kind: type, group: dict[str, Any], dtypes: list[torch.dtype], device: str, chosen: bool
) -> None:
    assert bool(optimizers.should_use_fused(kind, group, dtypes, torch.device(device))) is chosen
