"""Saves a checkpoint before a run fails.

If a worker is lost, or the workers differ, all remaining workers save the checkpoint. If a script raises an exception,
the worker that runs it saves the checkpoint.
"""

from __future__ import annotations

import signal
import traceback
from contextlib import suppress
from typing import TYPE_CHECKING

from paceline import errors
from paceline.config import Job
from paceline.core.checkpoint.checkpoint_schedule import is_worth_saving_on_error
from paceline.core.launcher.run_processes import RunProcesses
from paceline.core.memory.channel import ChannelClosedError
from paceline.core.memory.run_state import RunAbortedError, RunState
from paceline.protocol import messages

if TYPE_CHECKING:
    from paceline.core.worker.local_runtime import LocalRuntime


class EmergencyCheckpoint:
    """In the launcher, makes the remaining workers save a checkpoint before the run fails."""

    def __init__(self, job: Job, run_state: RunState, processes: RunProcesses) -> None:
        self._job = job
        self._run_state = run_state
        self._processes = processes
        self.is_saving = False  # True while workers save the checkpoint

    def try_start_after_worker_loss(self, role: str, failure: messages.ProcessFailed, trained_s: float) -> bool:
        """Makes the other workers finish their step, save a checkpoint and end, as after SIGTERM. Returns False if the
        run must end at once: no other worker is alive, or this failure keeps the others from continuing."""
        is_lost = issubclass(errors.error_class_by_name(failure.error_class), errors.WorkersLost | errors.Poisoned)
        return role == "worker" and is_lost and self.try_start(trained_s)

    def try_start(self, trained_s: float) -> bool:
        """Makes the workers stop with a checkpoint. Returns False if none is alive, or none is worth saving."""
        if not (self._has_live_workers and is_worth_saving_on_error(self._job, trained_s)):
            return False
        self.is_saving = True
        self._run_state.set_interrupt(signal.SIGTERM)
        return True

    def has_just_finished(self) -> bool:
        """Returns True exactly once: when all workers have exited after being asked to save the last checkpoint."""
        has_ended = self.is_saving and not self._has_live_workers
        self.is_saving = self.is_saving and not has_ended
        return has_ended

    @property
    def _has_live_workers(self) -> bool:
        return any(role == "worker" for role, _ in self._processes.live_pid_by_process)


def checkpoint_after_error(error: BaseException, runtime: LocalRuntime) -> None:
    """Saves a checkpoint after this worker's script has raised ``error``, unless it was raised inside a step."""
    from paceline.core.worker.worker import Worker  # imported here because it imports torch

    codes = {frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__)}
    is_in_step = Worker.step_optimizer.__code__ in codes
    if runtime.components.checkpointer.awaits_snapshot and not is_in_step:
        with suppress(RunAbortedError, ChannelClosedError):
            runtime.components.checkpointer.save_if_due()
    # With local SGD (``local:H``), the shared parameters lack this worker's steps since the last averaging.
    is_complete = bool(runtime.dist_optimizers) and not runtime.job.pace.averages_parameters
    if (
        is_in_step
        or not is_complete
        or not runtime.has_joined
        or runtime.finished
        or not runtime.components.checkpointer.should_save_on_error
    ):
        return
    runtime.components.checkpointer.has_training_ended = True
    with suppress(RunAbortedError, ChannelClosedError):
        runtime.components.checkpointer.schedule_checkpoint(
            runtime.components.progress.num_global_updates, runtime.step_number, with_shared_state=True
        )
        runtime.components.checkpointer.save_if_due()
