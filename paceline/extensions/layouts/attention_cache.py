"""Turns off the key-value cache of Transformers' models (5.27), which cannot be sent to other processes.

These models fill a cache in every call by default, although only text generation reads it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NoReturn, TypeVar

from torch import nn

T = TypeVar("T")
_CACHE_NAMES = ("cache", "past_key_values")  # the second is that of earlier versions
# With these arguments, generate() needs a cache or returns it.
_CACHE_ARGUMENTS = (
    *_CACHE_NAMES,
    *("inputs_embeds", "cache_implementation", "assistant_model", "prompt_lookup_num_tokens", "penalty_alpha"),
    "return_dict_in_generate",
)


def find_transformers(model: nn.Module) -> list[nn.Module]:
    return [module for module in model.modules() if hasattr(type(module), "can_generate")]


def call_without_default_cache(model: nn.Module, kwargs: dict[str, Any], call: Callable[[], T]) -> T:
    """A model that gets ``use_cache=True`` still fills its cache. By default, it returns one that raises if it is
    read."""
    caching: list[Any] = [module for module in find_transformers(model) if getattr(module.config, "use_cache", False)]
    with ExitStack() as stack:
        for module in caching:
            stack.callback(setattr, module.config, "use_cache", True)
            module.config.use_cache = False
            stack.enter_context(module.register_forward_hook(_mark_missing_cache, with_kwargs=True))
        output = call()
    if caching:  # the pipeline rebuilds the output, without this mark
        _mark_missing_cache(model, (), kwargs, output)
    return output


def needs_cache(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """False if ``generate`` gives the same result for these arguments with ``use_cache=False``."""
    if "prepare_inputs_for_generation" in vars(model) and not hasattr(model, "peft_config"):
        return True  # PEFT 0.22 passes a learnt prefix as a cache
    configs = *args[1:2], kwargs.get("generation_config"), getattr(model, "generation_config", None)
    options = [kwargs, *(vars(each) for each in configs if each is not None)]
    values = [each.get(name) for each in options for name in _CACHE_ARGUMENTS]
    return any(value is not None and value is not False for value in values)


def _mark_missing_cache(module: nn.Module, args: Any, kwargs: dict[str, Any], output: Any) -> None:
    """Without this, a script could pass None to its next call, which would then ignore the earlier tokens."""
    name = next((name for name in _CACHE_NAMES if name in getattr(output, "__dataclass_fields__", ())), None)
    if name is not None and getattr(output, name) is None and kwargs.get("use_cache") is None:
        object.__setattr__(output, name, _MissingCache())


class _MissingCache:
    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError("with --layout, a model fills its cache only if you call it with use_cache=True")
