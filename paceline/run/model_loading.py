"""``paceline.load_model``: starts a new run from an earlier run's checkpoint or exported model."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from torch import nn, optim

from paceline.core.process import file_sharing
from paceline.errors import ConfigError, HostError
from paceline.extensions.embeddings.warm_start import load_saved_model
from paceline.store_address import check_store_address, is_address, parse_run_dir
from paceline.system.file_locks import lock_file

# Subdirectory for downloaded runs, so that a resume does not mistake them for local runs.
_FETCHED_DIRECTORY = "fetched"


def load_model[Model: nn.Module](
    model: Model, path: str | os.PathLike[str], optimizer: optim.Optimizer | Sequence[optim.Optimizer] | None = None
) -> Model:
    """Loads a run's newest checkpoint, one checkpoint, or an export into ``model``, to train it further. Returns
    ``model``.

    Every worker calls this before ``run.wrap``, which then streams embedding rows to the embedding servers. Rows loaded
    from a checkpoint keep their optimizer state. ``optimizer`` (one or a list) gets the optimizer state of the dense
    parameters, and keeps its hyperparameters. ``path`` may be a run's address in the store of ``--copy-to``; each
    machine then downloads it.

    Raises ConfigError and changes nothing if ``path`` does not match the model. Raises HostError if the store fails.
    """
    optimizers = [optimizer] if isinstance(optimizer, optim.Optimizer) else [*(optimizer or ())]
    load_saved_model(
        model, _fetch_run(str(path)) if is_address(path) else file_sharing.current.fetch(Path(path)), optimizers
    )
    return model


def _fetch_run(address: str) -> Path:
    """Returns a local copy of a run in an object store. On each machine, the first worker downloads the run."""
    from paceline.starters.copies.object_store import StoreDirectory, require_store_driver
    from paceline.starters.copies.store_download import fetch_run

    check_store_address(address)
    require_store_driver(address)
    # Require the address of one specific run. Given only a prefix, a replacement worker might pick the current run as
    # the newest one.
    if (store := StoreDirectory(address)).read_newest_commit()[0] is None:
        newest = max(store.list_sizes(), default=None)
        raise ConfigError(
            f"{address} is not the address of one run",
            why="--copy-to ADDRESS gives each run a directory there, and prints its address",
            fix=f"paceline.load_model(model, {store.child(newest).address!r})" if newest else "check the address",
        )
    directory = parse_run_dir(os.environ.get("PACELINE_RUN_DIR") or "runs") / _FETCHED_DIRECTORY
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with (directory / "lock").open("a", encoding="utf-8") as lock:
            with suppress(OSError):  # a file system without locks
                lock_file(lock.fileno())
            return fetch_run(address, directory)[0]
    except OSError as error:
        fix = "choose another directory: export PACELINE_RUN_DIR=DIR"
        raise HostError(f"{address} cannot be copied to {directory}: {error.strerror or error}", fix=fix) from None
