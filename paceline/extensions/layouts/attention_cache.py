"""Turns off the key-value cache of Transformers' models (5.27), which cannot be sent to other processes.

These models fill a cache in every call by default, although only text generation reads it. If the script
does read it, the worker repeats that call with a cache. If a repetition would give another cache, as after an optimizer
step, the run starts again with ``--kv-cache on``, which leaves the cache on, and its layers in the worker.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import filterfalse
from typing import Any, SupportsIndex
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from paceline.core.params.flat_layout import is_remote
from paceline.core.params.gpu_rngs import gpu_rngs
from paceline.errors import ConfigError

_CACHE_NAMES = ("cache", "past_key_values")  # the second is that of earlier versions
# With these arguments, generate() needs a cache or returns it.
_CACHE_ARGUMENTS = (
    *_CACHE_NAMES,
    *("inputs_embeds", "cache_implementation", "assistant_model", "prompt_lookup_num_tokens", "penalty_alpha"),
    "return_dict_in_generate",
)
_is_filling_cache = ContextVar("is_filling_cache", default=False)


def find_transformers(model: nn.Module) -> list[nn.Module]:
    return [module for module in model.modules() if hasattr(type(module), "can_generate")]


def call_without_default_cache[T](
    model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], call: Callable[[], T]
) -> T:
    """A model that gets a cache, or ``use_cache=True``, still fills it."""
    for value in (*args, *kwargs.values()):
        if isinstance(value, _DeferredCache):
            value.fill()
    if _is_filling_cache.get() or _has_cache_argument(args, kwargs):
        return call()
    caching = [module for module in find_transformers(model) if getattr(module.config, "use_cache", False)]
    if not caching:
        return call()
    defer_cache = partial(_defer_cache, [module.config for module in caching], _read_random_states())
    with _override_use_cache([module.config for module in caching], False), ExitStack() as hooks:
        for module in filterfalse(_returns_no_cache, caching):
            hooks.enter_context(module.register_forward_hook(defer_cache, with_kwargs=True))
            hooks.enter_context(_convert_to_tuple_after_hooks(module))
        output = call()
    if not _returns_no_cache(model):
        defer_cache(model, args, kwargs, output)  # the pipeline rebuilds the output, without the hook's cache
    return output


def is_call_with_cache(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    return _is_filling_cache.get() or bool(kwargs.get("use_cache")) or _has_cache_argument(args, kwargs)


def cache_needed_error() -> ConfigError:
    return ConfigError(
        "the script uses the model's key-value cache, which --layout has turned off",
        why="layers that fill a cache cannot run in other processes; --kv-cache on (PACELINE_KV_CACHE=on) keeps them "
        "in the worker",
        required_options={"kv_cache": "on"},
    )


def expire_deferred_caches() -> None:
    """Call this when the weights change, since a repeated call would then give another cache."""
    _fill_by_cache.clear()


def needs_cache(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """False if ``generate`` gives the same result for these arguments with ``use_cache=False``."""
    if "prepare_inputs_for_generation" in vars(model) and not hasattr(model, "peft_config"):
        return True  # PEFT 0.22 passes a learnt prefix as a cache
    configs = *args[1:2], kwargs.get("generation_config"), getattr(model, "generation_config", None)
    options = [kwargs, *(vars(each) for each in configs if each is not None)]
    values = [each.get(name) for each in options for name in _CACHE_ARGUMENTS]
    return any(value is not None and value is not False for value in values)


@contextmanager
def _override_use_cache(configs: Sequence[Any], value: bool) -> Iterator[None]:
    with ExitStack() as stack:
        for config in configs:
            stack.callback(setattr, config, "use_cache", config.use_cache)
            config.use_cache = value
        yield


def _returns_no_cache(model: nn.Module) -> bool:
    """True for an encoder such as BERT, and with gradient checkpointing, whatever ``use_cache`` says in the config."""
    is_checkpointing = any(each.training and vars(each).get("gradient_checkpointing") for each in model.modules())
    if is_checkpointing and torch.is_grad_enabled():
        return True
    flags = [vars(each)[name] for each in model.modules() for name in ("is_causal", "is_decoder") if name in vars(each)]
    return bool(flags) and not any(flags)


@contextmanager
def _convert_to_tuple_after_hooks(module: nn.Module) -> Iterator[None]:
    """Lets earlier forward hooks see the named output of a call with ``return_dict=False``. A tuple would have no place
    for the cache, since it leaves out the fields that are None."""
    wants_tuple = False

    def request_names(_: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        nonlocal wants_tuple
        wants_tuple = kwargs.get("return_dict", getattr(module.config, "return_dict", True)) is False
        return args, (kwargs | {"return_dict": True}) if wants_tuple else kwargs

    def convert(_: nn.Module, args: Any, output: Any) -> Any:
        return output.to_tuple() if wants_tuple and hasattr(output, "to_tuple") else output

    with module.register_forward_pre_hook(request_names, with_kwargs=True), module.register_forward_hook(convert):
        yield


def _has_cache_argument(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    is_named = any(kwargs.get(name) is not None for name in _CACHE_NAMES)
    return is_named or any(isinstance(value, _find_cache_class()) for value in args)


def _find_cache_class() -> Any:
    """Returns () unless the script has imported Transformers."""
    return getattr(sys.modules.get("transformers.cache_utils"), "Cache", ())


def _read_random_states() -> list[bytes]:
    return [generator.get_state().numpy().tobytes() for generator in (torch.default_generator, *gpu_rngs())]


def _read_versions(module: nn.Module, arguments: Any) -> list[int]:
    """The result changes if the script writes to the parameters or arguments, or calls ``train()`` or ``eval()``."""
    tensors = [each for each in (*module.parameters(), *pytree.tree_leaves(arguments)) if isinstance(each, Tensor)]
    versions = [tensor._version for tensor in tensors if not (is_remote(tensor) or tensor.is_inference())]
    return [module.training, *versions]


def _defer_cache(
    configs: Sequence[Any],
    random_states: list[bytes],
    module: nn.Module,
    args: Any,
    kwargs: dict[str, Any],
    output: Any,
) -> None:
    """``random_states``: from before the call."""
    fields = [*getattr(output, "__dataclass_fields__", ())]
    name = next((name for name in _CACHE_NAMES if name in fields), "")
    if not name or getattr(output, name) is not None or kwargs.get("use_cache") is not None or _is_filling_cache.get():
        return
    is_grad_enabled = torch.is_grad_enabled()
    autocast = torch.autocast("cpu", torch.get_autocast_dtype("cpu"), torch.is_autocast_enabled("cpu"))
    versions = _read_versions(module, (args, kwargs))

    def repeat_call() -> Any:
        if _read_versions(module, (args, kwargs)) != versions:
            raise cache_needed_error()
        with (
            _override_use_cache(configs, True),
            torch.set_grad_enabled(is_grad_enabled),
            autocast,
            ExitStack() as stack,
        ):
            stack.callback(_is_filling_cache.reset, _is_filling_cache.set(True))
            return getattr(module(*args, **kwargs), name)

    setattr(output, name, cache := _DeferredCache())
    if isinstance(output, OrderedDict):  # the script may index an output like a tuple
        for later in filter(output.__contains__, fields[fields.index(name) + 1 :]):
            output.move_to_end(later)
    # Dropout would draw other masks. In an evaluation, only the pipeline draws a number: the seed of its stages.
    if not any(each.training for each in module.modules()) or _read_random_states() == random_states:
        _fill_by_cache[cache] = repeat_call


class _DeferredCache:
    """Becomes the real cache when it is first used. Raises ConfigError if its call cannot be repeated."""

    def fill(self) -> Any:
        if (cache := _fill_by_cache.pop(self, lambda: None)()) is None:
            raise cache_needed_error()
        self.__dict__ = vars(cache)
        self.__class__ = type(cache)
        return self

    def __getattr__(self, name: str) -> Any:
        # Libraries ask each value of an output whether it is a tensor, a dict or a named tuple.
        is_type_test = hasattr(Tensor, name) or hasattr(dict, name)
        if name.startswith("_") or (is_type_test and not hasattr(_find_cache_class(), name)):
            raise AttributeError(name)
        return getattr(self.fill(), name)

    def __len__(self) -> int:
        return len(self.fill())

    def __getitem__(self, index: Any) -> Any:
        return self.fill()[index]

    def __iter__(self) -> Iterator[Any]:
        items: Iterator[Any] = iter(self.fill())
        return items

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:  # for copy, deepcopy and torch.save
        return self.fill().__reduce_ex__(protocol)


_fill_by_cache = WeakKeyDictionary[_DeferredCache, Callable[[], Any]]()
