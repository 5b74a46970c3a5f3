"""Proposes layers to spread over processes: runs a model's first batch, and records the calls of all its modules.

This runs in a forked copy of the worker, so side effects on the model are discarded. ``equivalence_check.py`` checks
the proposal.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import flop_registry

from paceline.core.checkpoint.script_state import load_random_states, random_states
from paceline.errors import ConfigError
from paceline.extensions.layouts.deferred_layers import LayerCannotMove, input_of, run_without
from paceline.extensions.layouts.layers import Layer, LayerCall, has_hooks, is_compiled, uncompiled

_WHY = (
    "a layer must get the output of the one before it, which the model uses for nothing else; layers with hooks or "
    "sparse gradients, or that change more than their output, stay in one process"
)


_COMPILED = "compiled layers cannot be spread, but layers that call a compiled function can"
_TRIES = 8


class Chain(msgspec.Struct, frozen=True):
    """Layers that can be spread over processes. Each layer gets the output of the layer before."""

    layers: list[LayerCall]
    work: list[int]  # floating-point operations of each layer
    all_work: int  # floating-point operations of the whole model
    # For each extra tensor argument of the layers, True if its first dimension is the batch. None if batches must not
    # be split into micro-batches.
    by_sample: list[bool] | None
    is_random: bool  # True if a layer draws random numbers from torch's generator
    activations: list[int] = []  # output bytes of each layer's operations; an upper bound of its saved activations


@dataclass(eq=False)
class _Ran:
    """A call of a module, recorded while the model runs."""

    module: nn.Module
    before: Sequence[_Ran]  # the module calls whose output is this call's input
    work: int
    activations: int  # bytes of the tensors that the call's operations return
    nones: int = -1  # number of Nones after the tensor in the returned tuple; -1 if the module returns no tuple
    result: dict[str, Any] = field(default_factory=dict)  # size and dtype of the output tensor; empty for other outputs
    is_random: bool = False
    is_last: bool = False  # True if the output is used by more than just the next layer, so a pipeline must end here


def propose(
    model: nn.Module,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    staying: Collection[type] = (),
    *,
    stages: int,
    apart: bool,
) -> Chain:
    """Returns at least ``stages`` layers to spread over processes. Raises ConfigError if there are fewer. ``staying``:
    classes of modules that stay in the worker. ``apart``: True if stages do not share the worker's memory."""
    model.train()  # layers are traced in training mode, even if the script's first batch is an evaluation batch
    names = {module: name for name, module in model.named_modules()}
    run = partial(model.forward, *args, **kwargs)
    with torch.no_grad(), uncompiled():
        calls, all_work, numbers = _watch_most(model, run)
    left = {module for module in names if isinstance(module, tuple(staying)) or has_hooks(module)}
    compiled = {module for module in names if is_compiled(module)}
    left |= {inner for module in compiled for inner in module.modules()}
    left |= {module for module in names if getattr(module, "sparse", False)} | (_bound(names) if apart else set())
    calls = [call for call in calls if call.result and left.isdisjoint(call.module.modules())]
    chain: Chain | None = None
    why = _COMPILED if compiled else _WHY

    def note(asked: dict[int, LayerCall], given: list[Tensor]) -> Tensor:
        nonlocal chain
        (x, *others), rows = given, given[0].shape[:1]
        kept = [call.activations for call in found]
        by_sample = [other.shape[:1] == rows for other in others] if rows and rows[0] > 1 else None
        is_random = any(call.is_random for call in found)
        chain = Chain([*asked.values()], [call.work for call in found], all_work, by_sample, is_random, kept)
        return torch.zeros(**found[-1].result, device=x.device)

    while len(found := _longest(calls, stages)) >= stages:
        try:
            layers = [Layer(call.module, LayerCall(names[call.module], call.nones)) for call in found]
            load_random_states(numbers)  # with the same RNG states, a model with layer dropout skips the same layers
            with uncompiled():
                run_without(layers, run, note)
            if chain is not None:
                return chain
            calls.remove(found[0])  # the model did not call the first layer as recorded, so drop that candidate
        except LayerCannotMove as astray:
            found[astray.number].is_last = True
            if astray.why:
                why = astray.why
                calls.remove(found[astray.number])
    without = "do not compile them, or run without --layout" if compiled else "run without --layout"
    there = f"only {', '.join(names[call.module] for call in found)}" if found else "none"
    raise ConfigError(
        f"{type(model).__name__} cannot be spread by pipeline:{stages}: {there} of its layers follow each other",
        why=why,
        fix=f"--layout pipeline:{len(found)}" if len(found) > 1 else without,
    )


def _bound(modules: Collection[nn.Module]) -> set[nn.Module]:
    """Returns the modules that share a parameter with another module, or whose parameters have gradient hooks."""
    users = Counter(p for module in modules for p in module.parameters(recurse=False))
    bound = {p for p, count in users.items() if count > 1 or p._post_accumulate_grad_hooks}
    return {module for module in modules if not bound.isdisjoint(module.parameters(recurse=False))}


def _longest(calls: Sequence[_Ran], least: int) -> list[_Ran]:
    """Returns the chain of module calls that saves the most time when pipelined over ``least`` processes. In a chain,
    each call takes the output of the previous call."""
    best = dict[_Ran, list[_Ran]]()

    def worth(path: Sequence[_Ran]) -> tuple[bool, int, int]:
        return len(path) >= least, sum(call.work for call in path), len(path)

    def saving(path: Sequence[_Ran]) -> tuple[bool, float, int, int]:
        is_enough, total, length = worth(path)
        busiest = max(max((call.work for call in path), default=0), total / least)  # FLOPs of the slowest stage
        return is_enough, total - busiest, total, length

    for call in calls:
        before = [best[one] for one in call.before if one in best and not one.is_last]
        best[call] = [*max(before, key=worth, default=[]), call]
    return max(best.values(), key=saving, default=[])


class _FlopCounter(TorchDispatchMode):
    """Counts floating-point operations. Matrix products and convolutions count as in torch's FlopCounterMode. Any other
    operation counts one for each output value. Also adds up the bytes of new outputs."""

    total, total_bytes = 0, 0

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # prevents an import of torch's compiler, which takes seconds

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        output = func(*args, **(kwargs or {}))
        count_of = flop_registry.get(func._overloadpacket)
        outputs = [leaf for leaf in pytree.tree_leaves(output) if isinstance(leaf, Tensor)]
        self.total += sum(leaf.numel() for leaf in outputs)
        if all(returned.alias_info is None for returned in func._schema.returns):
            self.total_bytes += sum(leaf.nbytes for leaf in outputs)
        self.total += int(count_of(*args, **(kwargs or {}), out_val=output)) if count_of is not None else 0
        return output


def _watch_most(model: nn.Module, run: Callable[[], Any]) -> tuple[list[_Ran], int, dict[str, Any]]:
    """Runs the model and returns its module calls, its FLOPs, and the RNG states from before that run. A model that
    uses Python's or NumPy's RNG may skip layers at random, so it is run several times, and the run with the most calls
    is returned."""
    found = []
    for _ in range(_TRIES):
        numbers = random_states()
        found.append((*_watch(model, run), numbers))
        after = random_states()
        if repr((numbers["python"], numbers["numpy"])) == repr((after["python"], after["numpy"])):
            break
    return max(found, key=lambda one: len(one[0]))


def _watch(model: nn.Module, run: Callable[[], Any]) -> tuple[list[_Ran], int]:
    """Runs the model. Returns its modules' calls in the order in which they began, and the model's FLOPs."""
    calls, stack, counter = list[_Ran](), list[_Ran](), _FlopCounter()  # type: ignore[no-untyped-call]
    states = list[Tensor]()

    def made(tensor: Any) -> list[_Ran]:
        found: list[_Ran] = tensor.__dict__.setdefault("_paceline_made_by", []) if isinstance(tensor, Tensor) else []
        return found

    def enter(module: nn.Module, given: tuple[Any, ...]) -> None:
        calls.append(_Ran(module, [*made(input_of(given))], -counter.total, -counter.total_bytes))
        stack.append(calls[-1])
        states.append(torch.get_rng_state())

    def leave(module: nn.Module, given: tuple[Any, ...], output: Any) -> None:
        call = stack.pop()
        call.is_random = not torch.equal(states.pop(), torch.get_rng_state())
        call.work += counter.total
        call.activations += counter.total_bytes
        first, *rest = output if isinstance(output, tuple) and output else (output,)
        if isinstance(first, Tensor) and input_of(given) is not None and all(one is None for one in rest):
            call.result = {"size": first.shape, "dtype": first.dtype}
            call.nones = len(rest) if first is not output else -1
            made(first).append(call)

    handles = [module.register_forward_pre_hook(enter) for module in model.modules()]
    handles += [module.register_forward_hook(leave) for module in model.modules()]
    try:
        with counter:
            run()
    finally:
        for handle in handles:
            handle.remove()
    return calls, counter.total
