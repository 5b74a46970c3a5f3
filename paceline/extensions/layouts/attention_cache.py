"""Turns off the key-value cache of Transformers' models (5.27), which cannot be sent to other processes.

These models fill a cache in every call by default, although only text generation reads it. If the script
does read it, the worker repeats that call with a cache.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from copy import deepcopy
from functools import partial
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

import torch
from torch import nn

T = TypeVar("T")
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


def call_without_default_cache(
    model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], call: Callable[[], T]
) -> T:
    """A model that gets a cache, or ``use_cache=True``, still fills it."""
    for value in (*args, *kwargs.values()):
        if isinstance(value, _DeferredCache):
            value.fill()
    if _is_filling_cache.get() or any(kwargs.get(name) is not None for name in _CACHE_NAMES):
        return call()
    caching = [module for module in find_transformers(model) if getattr(module.config, "use_cache", False)]
    defer_cache = partial(_defer_cache, [module.config for module in caching])
    with _override_use_cache([module.config for module in caching], False), ExitStack() as hooks:
        for module in caching:
            hooks.enter_context(module.register_forward_hook(defer_cache, with_kwargs=True))
        output = call()
    if caching:  # the pipeline rebuilds the output, without the hook's cache
        defer_cache(model, args, kwargs, output)
    return output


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


def _defer_cache(configs: Sequence[Any], module: nn.Module, args: Any, kwargs: dict[str, Any], output: Any) -> None:
    name = next((name for name in _CACHE_NAMES if name in getattr(output, "__dataclass_fields__", ())), "")
    if not name or getattr(output, name) is not None or kwargs.get("use_cache") is not None:
        return
    is_grad_enabled = torch.is_grad_enabled()
    autocast = torch.autocast("cpu", torch.get_autocast_dtype("cpu"), torch.is_autocast_enabled("cpu"))

    def repeat_call() -> Any:
        with (
            _override_use_cache(configs, True),
            torch.set_grad_enabled(is_grad_enabled),
            autocast,
            ExitStack() as stack,
        ):
            stack.callback(_is_filling_cache.reset, _is_filling_cache.set(True))
            return getattr(module(*args, **kwargs), name)

    if not _is_filling_cache.get():
        object.__setattr__(output, name, cache := _DeferredCache())
        _fill_by_cache[cache] = repeat_call


class _DeferredCache:
    """Becomes the real cache when it is first used."""

    def fill(self) -> Any:
        if (cache := _fill_by_cache.pop(self, lambda: None)()) is None:
            raise AttributeError("with --layout, pass use_cache=True to read a model's cache after an optimizer step")
        self.__dict__ = vars(cache)
        self.__class__ = type(cache)
        return self

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # as when torch asks whether this is a tensor or a named tuple
            raise AttributeError(name)
        return getattr(self.fill(), name)

    def __len__(self) -> int:
        return len(self.fill())

    def __iter__(self) -> Iterator[Any]:
        return iter(self.fill())

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return deepcopy(self.fill(), memo)


_fill_by_cache = WeakKeyDictionary[_DeferredCache, Callable[[], Any]]()
