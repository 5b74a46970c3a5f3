"""Loads the initial weights of a run (``--init-weights``), and saves its final weights (``--save-weights``).

Both are safetensors files with the names of ``model.state_dict()``. If a script wraps several models, the names of the
second and later models get a prefix: ``model1/layer.weight``. The file's metadata records how the columns of data
tables were normalized.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from paceline.core.checkpoint.final_weights import write_weights
from paceline.core.checkpoint.saved_scalings import as_notes
from paceline.core.params.flat_layout import is_remote, is_window
from paceline.core.process import table_scalings
from paceline.errors import ConfigError
from paceline.network.tensor_bytes import for_file

T = TypeVar("T")


def begin(path: Path, model: nn.Module, place: int) -> None:
    """Loads the initial weights of ``model`` from ``path``. ``place``: the model's index among the wrapped models.
    Raises ConfigError."""
    own = re.compile(f"model{place}/" if place else r"(?!model\d+/)")
    found = {name: tensor for name, tensor in _read(path).items() if own.match(name)}
    tables = _load_tables(path, model, place, found)
    wanted = dict(_tensors(model, place))
    for name in [name for name, value in wanted.items() if _is_private(value)]:
        tensor: Any = wanted.pop(name)
        tensor.home.load_file(found.pop(name, None))
    missing, strange = wanted.keys() - found.keys(), found.keys() - wanted.keys()
    if missing or strange:
        what = f"{path} does not have {min(missing)}" if missing else f"the model does not have {min(strange)}"
        more = len(missing or strange) - 1
        raise ConfigError(
            f"{what}{f' and {more} others' if more else ''}, so the run cannot begin with this file",
            why="names and shapes must be those of model.state_dict()",
        )
    with torch.no_grad():
        for name, value in wanted.items():
            if name.startswith(tables):
                continue
            if found[name].shape != value.shape:
                shapes = f"{list(found[name].shape)} in {path} and {list(value.shape)} in the model"
                raise ConfigError(f"{name} is {shapes}, so the run cannot begin with this file")
            value.copy_(found[name])


class FinalWeightsFile:
    def __init__(self, path: Path, models: Sequence[nn.Module]) -> None:
        self._path, self._models = path, models
        self._buffers: dict[int, Tensor] = {}

    def keep_buffers(self) -> None:
        """Snapshots the models' buffers when training ends, so that later forward passes do not change the BatchNorm
        statistics that are saved."""
        buffers = [buffer for model in self._models for buffer in model.buffers()]
        self._buffers = {id(one): one.clone() for one in buffers if not _is_private(one)}

    def named(self, shared: Mapping[int, T]) -> dict[str, Tensor | T]:
        """Returns the entries of the weights file, by name. ``shared`` maps ``id(parameter)`` to a value that is used
        in place of that parameter. Buffers come from the end-of-training snapshot, if there is one."""
        known: dict[int, Tensor | T] = {**self._buffers, **shared}
        named = [named for place, model in enumerate(self._models) for named in _tensors(model, place)]
        return {name: known.get(id(tensor), tensor) for name, tensor in named}

    def save_weights(self, newest: Mapping[int, Tensor]) -> None:
        """Saves the final weights. ``newest`` maps ``id(parameter)`` to the latest value of each parameter that the
        workers share. Raises ConfigError, HostError."""
        group = {name: for_file(tensor) for name, tensor in self.named(newest).items()}
        write_weights(self._path, group, as_notes(table_scalings.made))


def _load_tables(path: Path, model: nn.Module, place: int, found: Mapping[str, Tensor]) -> tuple[str, ...]:
    """Loads each ``paceline.Embedding`` of the model from ``found``, the file's tensors; the file decides the number of
    rows. Returns the prefixes of these modules' tensor names. Raises ConfigError."""
    prefixes = []
    for name, module in model.named_modules(remove_duplicate=False):
        if any(map(is_window, module.parameters(recurse=False))):
            prefixes.append(prefix := (f"model{place}/" if place else "") + (f"{name}." if name else ""))
            own = {key.removeprefix(prefix): value for key, value in found.items() if key.startswith(prefix)}
            try:
                module.load_state_dict(own)
            except RuntimeError as error:
                what = f"{path} does not fit the Embedding {name}".rstrip()
                why = str(error).splitlines()[-1].strip()
                raise ConfigError(f"{what}, so the run cannot begin with this file", why=why) from None
    return tuple(prefixes)


def _read(path: Path) -> dict[str, Tensor]:
    try:
        return load_file(path)
    except OSError as error:
        raise ConfigError(f"the weights in {path} cannot be read: {error}") from None
    except SafetensorError as error:
        raise ConfigError(f"{path} is no safetensors file: {error}") from None


def _tensors(model: nn.Module, place: int) -> Iterator[tuple[str, Tensor]]:
    prefix = f"model{place}/" if place else ""
    for name, value in model.state_dict(keep_vars=True).items():
        if isinstance(value, Tensor):
            yield prefix + name, value


def _is_private(tensor: Any) -> bool:
    """True if the parameter belongs to another data owner's process, which keeps the values secret."""
    return is_remote(tensor) and tensor.home.is_private
