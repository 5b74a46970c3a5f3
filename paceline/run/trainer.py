"""``Trainer`` and ``fit``: train a model in one call, without writing a loop."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import nn, optim
from torch.utils.data import DataLoader, Dataset, TensorDataset

from paceline.core.params.flat_layout import is_active_rows_weight
from paceline.errors import ConfigError
from paceline.events import Record, Summary
from paceline.paces import Pace
from paceline.run.initialization import init
from paceline.run.launch import launch

LossFn = Callable[[Any, Any], torch.Tensor]
_MODEL_FILE_NAME = "model.safetensors"


@dataclass(frozen=True)
class Trained:
    """The result of ``Trainer.train`` and ``fit``. ``model``: the object that was passed in, now with trained weights.
    ``history``: one dict of metrics for each training step."""

    model: nn.Module
    history: list[dict[str, Any]] = field(repr=False)
    directory: Path
    summary: Summary

    def _repr_png_(self) -> bytes | None:
        """Returns the loss plot as PNG, which a notebook displays; None if there is no plot."""
        plot = self.directory / "plots" / "loss.png"
        return plot.read_bytes() if plot.exists() else None


class Trainer:
    """Trains ``model`` on ``data`` in ``workers`` processes.

    ``data`` is a DataLoader, a Dataset of (input, target), or a tuple of tensors. ``batch_size`` is per worker; a
    DataLoader keeps its own batch size. ``loss(model(x), y)`` returns the loss: by default cross entropy for int64
    and uint8 targets, otherwise mean squared error. ``optimizer`` must be created with the model's parameters; the
    default is AdamW. ``options``: other settings of the run (fields of ``paceline.Job``), such as ``servers``.
    """

    def __init__(
        self,
        model: nn.Module,
        data: Any,
        *,
        workers: int = 2,
        pace: str | Pace = "sync",
        epochs: int = 1,
        batch_size: int = 32,
        loss: LossFn | None = None,
        optimizer: optim.Optimizer | None = None,
        watch: Callable[[Record], None] | None = None,
        **options: Any,
    ) -> None:
        if epochs < 1:
            raise ConfigError(f"epochs is {epochs}; it must be 1 or more")
        if any(map(is_active_rows_weight, model.parameters())):
            raise ConfigError(
                "Trainer and fit cannot send a model with a paceline.Embedding to the workers",
                fix="create the model in a script with run.wrap, or in the function of paceline.launch",
            )
        self.model = model
        self._loader = _make_data_loader(data, batch_size)
        self._loss_fn = loss or _default_loss
        self._optimizer = optimizer or optim.AdamW(model.parameters())
        self._num_workers = workers
        self._pace = pace
        self._num_epochs = epochs
        self._on_event = watch
        self._job_options = {"name": type(model).__name__.lower(), **options}

    def train(self) -> Trained:
        """Trains in worker processes, blocks until they end, and updates ``model``. Raises PacelineError."""
        args = (self.model, self._optimizer, self._loader, self._loss_fn, self._num_epochs)
        summary = launch(
            _train_worker, args, workers=self._num_workers, pace=self._pace, watch=self._on_event, **self._job_options
        )
        directory = Path(summary.run)
        with torch.no_grad():
            self.model.load_state_dict(load_file(directory / _MODEL_FILE_NAME))
        lines = (directory / "metrics.jsonl").read_text(encoding="utf-8").splitlines()
        return Trained(self.model, [json.loads(line) for line in lines], directory, summary)


def fit(model: nn.Module, data: Any, **options: Any) -> Trained:
    """Trains ``model`` on ``data``. ``options``: see ``Trainer``."""
    return Trainer(model, data, **options).train()


def _train_worker(
    rank: int, model: nn.Module, optimizer: optim.Optimizer, loader: DataLoader[Any], loss_fn: LossFn, epochs: int
) -> None:
    run = init()
    model, optimizer, loader = run.wrap(model, optimizer, loader)
    model.train()
    for _ in range(epochs):
        for x, y in loader:
            loss = loss_fn(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            run.log(loss=loss)
    if run.is_main:
        # Clone each tensor: safetensors refuses tensors that share memory, as tied weights do.
        values = {name: value.detach().clone().contiguous() for name, value in model.state_dict().items()}
        save_file(values, run.directory / _MODEL_FILE_NAME)


def _default_loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    if target.dtype in (torch.int64, torch.uint8):
        return nn.functional.cross_entropy(output, target.long())
    return nn.functional.mse_loss(output, target)


def _make_data_loader(data: Any, batch_size: int) -> DataLoader[Any]:
    if isinstance(data, DataLoader):
        return data
    if isinstance(data, tuple | list) and data and all(isinstance(part, torch.Tensor) for part in data):
        data = TensorDataset(*data)
    if isinstance(data, Dataset):
        return DataLoader(data, batch_size=batch_size, shuffle=True)
    raise ConfigError(
        f"data is a {type(data).__name__}; it must be a DataLoader, a Dataset, or a tuple of tensors (x, y)"
    )
