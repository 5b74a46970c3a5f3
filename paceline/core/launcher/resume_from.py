"""Copies the training progress from a checkpoint to the shared status board, before a resumed run starts workers."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

from paceline.config import Job
from paceline.core.checkpoint import safetensors
from paceline.core.checkpoint.checkpoints import LoadedCheckpoint
from paceline.core.epochs.data_position import done_before, has_same_sharding, make_epoch_id
from paceline.core.memory.run_state import RunState
from paceline.core.variables import variable_files


def last_key(state: dict[str, Any], job: Job) -> int:
    """Returns the number of the last step for which the run has recorded metrics."""
    if not job.pace.applies_on_arrival:
        if "leading" in state and state["exchanges"]:
            return int(state["leading"][1])  # the number of steps, summed over the script's models
        return int(state["exchanges"][0]["number"]) if state["exchanges"] else 0
    return int(state["step"])


def first_saved(job: Job) -> str:
    """Returns the message that announces the first automatic checkpoint; "" if checkpoints are not automatic."""
    command = "PACELINE_RESUME=last torchrun ..." if job.engine == "torchrun" else "paceline resume"
    return f"first checkpoint saved; whatever ends this run, `{command}` continues it" if job.saves_by_itself else ""


def fill_run_state(state: dict[str, Any], run_state: RunState, job: Job) -> None:
    """Copies a checkpoint's ``state`` to shared memory: the finished epochs, the workers' positions in the current
    epoch, and the state of early stopping.
    """
    for loader, known in enumerate(state["loaders"]):
        passes = known["passes"]
        # True if the epoch is divided among workers as before the checkpoint. Then each worker keeps its position.
        alike = has_same_sharding(state, known, job) and not job.batches_per_step
        if job.batches_per_step and any(known["done"]):
            run_state.places[0], run_state.places[1] = make_epoch_id(loader, passes), max(known["done"])
        for worker in range(job.workers):
            run_state.passes(loader)[worker] = passes
            if alike and known["done"][worker]:
                run_state.places[2 * worker] = make_epoch_id(loader, passes)
                run_state.places[2 * worker + 1] = done_before(known)[worker]
        if alike and any(known["done"]):  # the epoch was interrupted: divides its remaining batches
            run_state.shares.settle(loader, passes, range(job.workers))
        run_state.decided[loader] = min(known["decided"], passes)
        run_state.evaluated[loader] = known["evaluated"]
        run_state.trained[loader] = known["trained"]
        run_state.drained[loader] = passes
    run_state.stop_stats.restore(state["accounts"])
    run_state.stop_stats.steps = float(state["step"] * job.workers)
    run_state.journal.commit()


def rewind_variables(directory: Path, checkpoint: LoadedCheckpoint | None) -> None:
    """Makes the snapshots of the scripts' variables in the run's directory those of the checkpoint. Raises OSError."""
    if checkpoint is None:
        shutil.rmtree(directory / variable_files.DIRECTORY, ignore_errors=True)
        return
    saved = {
        int(rank): memoryview(tensor.data)
        for path in checkpoint.path.glob(f"{variable_files.STEM}*.safetensors")
        if (rank := path.stem.removeprefix(variable_files.STEM)).isdecimal()
        for tensor in safetensors.parse(path.name, memoryview(path.read_bytes())).values()
    }
    variable_files.rewind(directory, checkpoint.documents["state"], saved)
