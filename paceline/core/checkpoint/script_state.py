"""Collects and restores a worker's own state, for checkpoints and replacements of workers (core/params/packing.py).

This is the state of random generators, schedulers and objects in ``run.keep``, hyper-parameters, buffers, and at
``--pace local`` the state of the worker's optimizer.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from paceline.core.checkpoint import schedulers
from paceline.core.checkpoint.embedding_manifest import SavedRows
from paceline.core.checkpoint.kept_values import KeptValues, Values
from paceline.core.checkpoint.script_setup import ScriptSetup
from paceline.core.exchange.average_buffers import ModelBuffers
from paceline.core.params.packing import Tensors, pack, tensor_of, unpack
from paceline.core.process import table_scalings
from paceline.errors import ConfigError
from paceline.protocol.applied_steps import RecentSteps

# Makes the embedding servers snapshot their rows. Arguments: the checkpoint's number, and for each optimizer the recent
# steps that the snapshot must include.
KeepRows = Callable[[int, dict[int, RecentSteps]], SavedRows]
VARIABLES = "variables"  # in a worker's state: the key of their snapshot, and of the loader in whose loop it was taken


class KeptOptimizer(schedulers.HasOptimizer, Protocol):
    """A worker's own hyper-parameters and state of one wrapped optimizer. The worker may be on another host."""

    @property
    def settings(self) -> Any: ...

    def own_state(self) -> dict[int, dict[str, Any]]: ...

    def load_settings(self, groups: Any) -> None: ...

    def load_own_state(self, state: dict[int, dict[str, Any]]) -> None: ...


class ScriptState:
    """Saves and restores a worker's own state, including all objects that the script has passed to ``run.keep``."""

    is_of_this_process = True  # False if the script runs on another machine

    def __init__(self) -> None:
        self._objects: list[Any] = []
        self.values = KeptValues()
        self.buffers: list[ModelBuffers] = []
        self.models: list[nn.Module] = []  # the wrapped models
        # A callback that restores hyper-parameters and model buffers. Set if a state was loaded before the script
        # wrapped its optimizers; call it once they are wrapped.
        self.rest: Callable[[], None] | None = None
        self.rows: KeepRows | None = None  # takes a snapshot on the embedding servers, if the script uses any
        self.setup: ScriptSetup | None = None  # applies edited hyper-parameters; None in a remote worker's proxy
        self.before_checkpoint: Callable[[], None] = lambda: None
        self.is_in_snapshot = False  # True if a replacement gets its state from its snapshot (``kept_state.py``)
        self.snapshot_of_variables: Callable[[], tuple[int, bytes] | None] = lambda: None

    @property
    def objects(self) -> Sequence[Any]:
        return self._objects

    def add(self, item: Any) -> None:
        """Saves ``item`` in every checkpoint. Raises ConfigError if it has no ``state_dict`` or ``load_state_dict``."""
        if not (callable(getattr(item, "state_dict", None)) and callable(getattr(item, "load_state_dict", None))):
            raise ConfigError(
                f"run.keep cannot save a {type(item).__name__}: it has no state_dict() and load_state_dict()",
                fix="add state_dict() and load_state_dict() to its class; save numbers, text, lists, dicts or tensors",
            )
        pack(item.state_dict(), {}, type(item).__name__)
        if not self.has(item):
            self._objects.append(item)

    def keep(self, objects: Iterable[Any], values: dict[str, Any]) -> Values:
        """Implements ``run.keep``: registers objects and named values, so that checkpoints save them."""
        for item in objects:
            self.add(item)
        kept = Values(**values)
        self.values.add(kept)
        return kept

    def has(self, item: Any) -> bool:
        return any(item is known for known in (*self._objects, *self.values))

    def add_buffers(self, buffers: ModelBuffers) -> None:
        self.buffers.append(buffers)

    def state(
        self, dist_optimizers: Sequence[KeptOptimizer], tensors: Tensors, *, random: bool = False
    ) -> dict[str, Any]:
        """Returns the worker's state as a document, and adds its tensors to ``tensors`` (aliases, to be copied before
        the next step). ``random``: includes random generators and the script's variables, as a checkpoint does. Raises
        ConfigError."""
        if random:
            self.before_checkpoint()
        states = {"random": pack(random_states(), tensors, "random")} if random else {}
        if random and (variables := self.snapshot_of_variables()) is not None:
            states[VARIABLES], tensors[VARIABLES] = variables[0], tensor_of(variables[1])
        buffers = [buffer for model in self.buffers for _, buffer in model]
        objects = self._without_schedulers()
        return states | {
            "objects": [pack(o.state_dict(), tensors, f"kept.{i}") for i, o in enumerate(objects)],
            "kinds": [type(item).__qualname__ for item in objects],
            "values": pack(self.values.state(), tensors, "values"),
            "schedulers": schedulers.state(self.find_schedulers(dist_optimizers), tensors),
            "settings": [
                pack(dist_optimizer.settings, tensors, f"settings.{i}")
                for i, dist_optimizer in enumerate(dist_optimizers)
            ],
            "own": [
                pack(dist_optimizer.own_state(), tensors, f"own.{i}")
                for i, dist_optimizer in enumerate(dist_optimizers)
            ],
            "setup": None if self.setup is None else self.setup.state(),
            "scalings": table_scalings.made,
            "buffers": [pack(buffer, tensors, f"buffers.{i}") for i, buffer in enumerate(buffers)],
        }

    def load(
        self,
        document: dict[str, Any],
        tensors: Tensors,
        dist_optimizers: Sequence[KeptOptimizer],
        *,
        random: bool = False,
    ) -> None:
        """Restores a worker's state from the result of ``state()``. ``random``: also restores the random generators.

        Raises ConfigError if the script now passes other objects to ``run.keep``.
        """
        # Checkpoints of version 0.1.0 store only wrapped schedulers, and list them under "objects".
        objects = self._without_schedulers() if "schedulers" in document else self._objects
        kinds = [type(item).__qualname__ for item in objects]
        if document["kinds"] != kinds:
            raise ConfigError(
                f"the checkpoint does not fit the script: it has the state of {_listed(document['kinds'])}, the script "
                f"now has {_listed(kinds)}",
                why="a resumed script must pass the same objects to run.keep",
                fix="resume with the unchanged script, or start a new run: paceline run",
            )
        if self.setup is not None:
            self.setup.before_restoring()
        for item, state in zip(objects, document["objects"], strict=True):
            item.load_state_dict(unpack(state, tensors))
        self.values.load(unpack(document.get("values", {}), tensors))
        if document["settings"] and not dist_optimizers:
            self.rest = partial(self._load_wrapped, document, tensors, dist_optimizers)
        else:
            self._load_wrapped(document, tensors, dist_optimizers)
        if random:
            load_random_states(unpack(document["random"], tensors))

    def _load_wrapped(
        self, document: dict[str, Any], tensors: Tensors, dist_optimizers: Sequence[KeptOptimizer]
    ) -> None:
        self.rest = None
        if self.setup is not None:
            self.setup.before_restoring()  # again, for optimizers that were wrapped after ``load``
        schedulers.load(self.find_schedulers(dist_optimizers), document.get("schedulers", ()), tensors)
        for dist_optimizer, settings, own in zip(dist_optimizers, document["settings"], document["own"], strict=True):
            dist_optimizer.load_settings(unpack(settings, tensors))
            dist_optimizer.load_own_state(unpack(own, tensors))
        if self.setup is not None:
            self.setup.after_restoring(document.get("setup"), is_checkpoint="random" in document)
        places = [(model, place) for model in self.buffers for place in range(len(model))]
        for (model, place), value in zip(places, document["buffers"], strict=True):
            model.set(place, unpack(value, tensors))

    @contextmanager
    def unchanged(self, dist_optimizers: Sequence[KeptOptimizer], *, random: bool) -> Iterator[Callable[[], None]]:
        """Holds the schedulers during the block, and restores the worker's state after it. ``random``: also the global
        random generators. Yields a function that restores the state at once. Raises ConfigError."""
        tensors: Tensors = {}
        document, states = self.state(dist_optimizers, tensors), random_states()
        tensors = {key: tensor.clone() for key, tensor in tensors.items()}
        try:
            with schedulers.held(self.find_schedulers(dist_optimizers)):
                yield partial(self.load, document, tensors, dist_optimizers)
        finally:
            self.load(document, tensors, dist_optimizers)
            if random:
                load_random_states(states)

    def find_schedulers(self, dist_optimizers: Sequence[schedulers.HasOptimizer]) -> list[LRScheduler]:
        """Returns the script's learning-rate schedulers, in the order of their creation."""
        return schedulers.find(dist_optimizers, self._objects)

    def kinds_of_history(self, dist_optimizers: Sequence[schedulers.HasOptimizer]) -> list[str]:
        """Returns the class names of the kept objects and schedulers whose state cannot be recomputed from a step
        count, such as ``ReduceLROnPlateau``.
        """
        return [type(item).__name__ for item in self.with_history(dist_optimizers)]

    def with_history(self, dist_optimizers: Sequence[schedulers.HasOptimizer]) -> list[Any]:
        others = [item for item in self.find_schedulers(dist_optimizers) if not schedulers.needs_nothing(item)]
        return [*self._without_schedulers(), *others]

    def _without_schedulers(self) -> list[Any]:
        return [item for item in self._objects if not isinstance(item, LRScheduler)]


def load_random_states(states: dict[str, Any]) -> None:
    random.setstate(states["python"])
    name, keys, place, has_gauss, gauss = states["numpy"]
    np.random.set_state((name, keys.astype(np.uint32), place, has_gauss, gauss))
    torch.set_rng_state(states["torch"])
    if states["cuda"] and torch.cuda.is_available():
        for device, state in enumerate(states["cuda"][: torch.cuda.device_count()]):  # this host may have fewer GPUs
            torch.cuda.set_rng_state(state, device)


def random_states() -> dict[str, Any]:
    cuda = torch.cuda.get_rng_state_all() if torch.cuda.is_available() and torch.cuda.is_initialized() else []
    name, keys, *rest = np.random.get_state()
    numpy = (name, np.asarray(keys, dtype=np.int64), *rest)
    return {"python": random.getstate(), "numpy": numpy, "torch": torch.get_rng_state(), "cuda": cuda}


def _listed(kinds: Sequence[str]) -> str:
    return ", ".join(kinds) or "nothing"
