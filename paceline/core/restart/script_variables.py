"""Follows a script's loops: decides when its variables are saved, and tells ``ScriptRestart`` where the script is.

ScriptLoopTracker --> ScriptVariables --> VariableSaver ---> VariableSnapshotStore (``RUN/variables/worker-N``)
                                      '-> ScriptRestart <----'
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping

import torch

from paceline.core.checkpoint.script_setup import hash_script_and_args
from paceline.core.interpreter.loop_positions import is_fetching_in_for_loop
from paceline.core.interpreter.stack_frames import call_stack_checksum, user_scopes_on_stack
from paceline.core.restart.epoch_skipping import EpochSkipper
from paceline.core.restart.loader_roles import LoaderRoles
from paceline.core.restart.loaderless_loops import LoaderlessLoop
from paceline.core.restart.log_files import LogFileTracker
from paceline.core.restart.restart_states import CatchUpState, ReplayState, SnapshotState
from paceline.core.restart.script_restart import RunConnection, ScriptLoops, ScriptRestart
from paceline.core.restart.variable_saver import OutermostLoaderLoop, VariableSaver
from paceline.core.variables.rng_states import global_rng_states
from paceline.core.variables.saved_variables import SecondLoaderPosition


class ScriptVariables:
    """Saves and restores the variables of the script that runs in this thread."""

    def __init__(self, runtime: RunConnection, loops: ScriptLoops, logs: LogFileTracker) -> None:
        self._runtime = runtime
        self._loops = loops
        self._variable_calls = runtime.variable_calls
        self._saver = VariableSaver(
            self._variable_calls,
            runtime.script_state,
            runtime.dist_optimizers,
            logs,
            runtime.job.save_variables << 20,
            runtime.show_notice,
        )
        self._variable_tracker = self._saver.variables
        self.time_budget = self._saver.time_budget
        self._thread_id = threading.get_ident()
        self.restart = ScriptRestart(runtime, loops, self._saver)
        self.roles = LoaderRoles(runtime, self.restart, loops.counted_epoch)
        self._saver.loaders = self.roles
        self.loaderless_loop = LoaderlessLoop(runtime, self._saver, self.restart)
        # Loaders whose latest loop is nested in ``_outer_loop`` or runs without gradients.
        self._nested_loaders = set[int]()
        self._outer_loop: OutermostLoaderLoop | None = None
        self._loop_count_by_loader_epoch = Counter[tuple[int, int]]()
        # Loader -> the epoch of the script's last step in a loop over it.
        self._last_step_epoch_by_loader: dict[int, int] = {}
        self._step_call_sites = set[int]()  # call sites of the loops in which the script has stepped
        self._loaders_without_steps = set[int]()  # loaders over which the script has looped without a step
        # The arguments of ``record_starting_loop``.
        self._starting_loop_args: tuple[int, Callable[[int], int]] | None = None
        self._should_save_soon = False
        self._epoch_skipper: EpochSkipper | None = None
        if not (runtime.job.batches_per_step or runtime.job.is_ddp_script):
            self._epoch_skipper = EpochSkipper(
                runtime.loop_calls, self._variable_tracker, saves_time=runtime.job.engine != "local"
            )
            self._saver.describe_epoch_start = self._epoch_skipper.describe_epoch_start
        runtime.script_state.take_variable_snapshot = self._snapshot_for_checkpoint
        self._saver.is_only_worker = lambda: runtime.num_workers == 1 and not runtime.job.batches_per_step

    def record_first_wrap(self) -> None:
        if not self._saver.first_wrap[0]:
            self._saver.first_wrap = time.time(), hash_script_and_args()

    # --- the script's loops ---

    def record_starting_loop(self, loader: int, get_epoch: Callable[[int], int]) -> None:
        """Called before the run begins a loop, which may save a checkpoint."""
        self.loaderless_loop.stop()
        self.unmute_after_last_replay()
        if self._outer_loop is None and loader not in self._last_step_epoch_by_loader and torch.is_grad_enabled():
            self.restart.before_first_epoch(loader)
        if self._outer_loop is None and loader in self._last_step_epoch_by_loader and torch.is_grad_enabled():
            self._starting_loop_args = loader, get_epoch
        if self._epoch_skipper is not None and self._outer_loop is None and torch.is_grad_enabled():
            self._epoch_skipper.before_outermost_loop()
            if self._starting_loop_args is not None:
                self.restart.skip_epochs_if_safe(self._epoch_skipper, loader)

    def begin_loop(self, loader: int, epoch: int, skip: int, *, is_real: bool, is_training: bool, rereads: bool) -> int:
        """Records the start of a loop. Returns how many batches the loader must skip: ``skip``, minus any to replay.
        ``rereads``: True if the loader would yield the same batches as before a restart."""
        is_for_loop = is_fetching_in_for_loop(user_scopes_on_stack())
        self._starting_loop_args = None
        epoch = epoch if is_real else self._variable_calls.current_epoch(loader)
        loop = OutermostLoaderLoop(loader, epoch, self._loop_count_by_loader_epoch[loader, epoch], is_real, is_for_loop)
        loop.call_site = call_stack_checksum()
        self.roles.open_loop_by_loader.pop(loader, None)
        if is_training and threading.get_ident() == self._thread_id:
            self.roles.begin_loop(loop, has_stepped=loader in self._last_step_epoch_by_loader)
        if not self._is_outermost(loader, is_for_loop=is_for_loop and is_training):
            self._nested_loaders.add(loader)
            self._should_save_soon = True  # an evaluation within an epoch often changes important variables
            return skip
        self._nested_loaders.discard(loader)
        if not self._loops.has_trained:  # a restarted script redoes its setup, so only later changes need saving
            self._variable_tracker.clear_initial_values()
            self._saver.initial_rng_states = global_rng_states()
        self._outer_loop = loop
        self._loop_count_by_loader_epoch[loader, epoch] += 1
        if self._epoch_skipper is not None and is_training:
            self._epoch_skipper.record_outermost_loop(loader, epoch)
        self._saver.record_initial_values()
        will_train = loader in self._last_step_epoch_by_loader or (
            is_training and loader not in self._loaders_without_steps
        )
        if (saved := self.restart.snapshot_to_restore) is not None and saved.loop_id == loop.key:
            return skip - self.restart.start_restore(saved, loop, skip if rereads else 0)
        if self.restart.is_first_batch_peek(loop.key):
            return 0  # a peek at the first batch, as before the restart
        has_stepped = bool(self._last_step_epoch_by_loader)
        self.restart.begin_other_loop(loop, skip, has_stepped=has_stepped, will_train=will_train)
        if will_train:
            self._save_snapshot_if_allowed(loop, may_follow_evaluation=True)
            # A batch prefetched in the last epoch is still in flight.
            self._should_save_soon |= loader in self.roles.read_ahead_by_loader
        return skip

    def continue_second_loader(self, position: SecondLoaderPosition) -> None:
        """Called instead of ``begin_loop`` for a second loader, when a restarted script's variables are restored."""
        loop = OutermostLoaderLoop(position.loader, position.epoch, 0, is_real_training=True)
        loop.num_batches = position.num_batches or 0
        self.roles.open_loop_by_loader[position.loader] = loop
        self._nested_loaders.add(position.loader)
        if position.is_read_first:
            self.roles.record_batch(position.loader)

    def is_second_loader(self, loader: int) -> bool:
        return loader in self.roles.second_loaders and self._outer_loop is not None

    def before_inner_evaluation(self) -> None:
        """Called instead of ``begin_loop`` for an evaluation on the training loader in the middle of its epoch."""
        self.unmute_after_last_replay()
        self._should_save_soon = True

    def _is_outermost(self, loader: int, *, is_for_loop: bool) -> bool:
        """True for an outermost loop with gradients enabled. An iterator does not count as an enclosing loop if a
        ``next`` call outside the training loop left it open."""
        if (
            not torch.is_grad_enabled()
            or threading.get_ident() != self._thread_id
            or loader in self.roles.second_loaders
        ):
            return False
        other = self._outer_loop
        return (
            other is None
            or other.loader == loader
            or not (other.is_for_loop or (self._last_step_epoch_by_loader and not is_for_loop))
        )

    def is_peek_in_first_epoch(self, loader: int) -> bool:
        """True if the loop that begins now only peeks at a batch of the first epoch, and so must not resume that
        epoch."""
        loop_id = loader, 0, self._loop_count_by_loader_epoch[loader, 0]
        return not self._last_step_epoch_by_loader and self.restart.is_first_batch_peek(loop_id)

    def unmute_after_last_replay(self) -> None:
        """Ends the muted replay if its last step is done. Called before each loader loop and each ``run.sum``."""
        if self._outer_loop is not None:
            self.restart.unmute_after_last_replay(self._outer_loop)

    def is_rereading_for_replay(self, loader: int) -> bool:
        """True if ``loader`` is now rereading a batch for the replay."""
        restorer = self.restart.restorer
        return (
            restorer is not None
            and restorer.rereads_batches
            and restorer.num_batches_to_replay > 0
            and self.is_outer_loader(loader)
        )

    def is_loop_within_training_batch(self, loader: int) -> bool:
        """True for a loop, such as an evaluation, that runs between the training loop's step and its next batch."""
        if (loop := self._outer_loop) is None or self.is_outer_loader(loader):
            return False
        return loop.is_for_loop and loop.batch_count_at_last_step == loop.num_batches and not loop.is_waiting_for_batch

    def is_outer_loader(self, loader: int) -> bool:
        return self._outer_loop is not None and self._outer_loop.loader == loader and loader not in self._nested_loaders

    def record_batch_start(self, loader: int) -> None:
        """Called before the script gets a real batch, as opposed to a dummy batch."""
        is_outer = self.is_outer_loader(loader)
        if is_outer or (torch.is_grad_enabled() and any(model.training for model in self._runtime.script_state.models)):
            self.roles.record_batch(loader)
        if (loop := self._outer_loop) is None or not is_outer:
            if (nested := self.roles.open_loop_by_loader.get(loader)) is not None:
                nested.num_batches += 1
                nested.is_waiting_for_batch = False
            return
        if (
            self.restart.awaits_first_real_batch
            and self.restart.snapshot_to_restore is None
            and loader not in self._loaders_without_steps
        ):
            self.restart.before_first_real_batch(loop)
        loop.num_batches += 1
        loop.is_waiting_for_batch = False

    def before_step(self, num_prefetched_by_loader: Mapping[int, int]) -> None:
        self.loaderless_loop.before_step()
        if self.loaderless_loop.is_active:
            return
        roles = self.roles
        roles.forget_second_loaders_if_alone(has_main_loop=self._outer_loop is not None)
        restorer = self.restart.restorer if self.restart.states.replay is not ReplayState.OFF else None
        if restorer is not None:
            restorer.before_replayed_step()
        main = roles.find_main_loop(self._outer_loop if restorer is None else None)
        if main is not None and roles.is_snapshot_outdated:
            roles.is_snapshot_outdated = False
            self._should_save_soon = True
            self._outer_loop = main
            self._nested_loaders = (self._nested_loaders | roles.second_loaders) - {main.loader}
            self._loop_count_by_loader_epoch[main.loader, main.epoch] = main.loop_index_in_epoch + 1
            self._saver.record_initial_values()
        roles.record_prefetching(num_prefetched_by_loader)
        if (loop := self._outer_loop) is not None:
            loop.batch_count_at_last_step = loop.num_batches
            self._step_call_sites.add(loop.call_site)
            self._last_step_epoch_by_loader[loop.loader] = loop.epoch
            if self.restart.snapshot_to_restore is not None and loop.is_real_training and not loop.is_waiting_for_batch:
                self.restart.drop_pending_snapshot()
        elif (
            self.restart.awaits_first_real_batch and not self._loop_count_by_loader_epoch and self._runtime.step_number
        ):
            self.restart.warn_of_step_without_loader()

    def save_snapshot_if_due(self, loader: int) -> None:
        if (loop := self._outer_loop) is None or not self.is_outer_loader(loader):
            return
        loop.is_waiting_for_batch = True
        if self.restart.states.catch_up is CatchUpState.FIRST_STEP and loop.batch_count_at_last_step is not None:
            self.restart.warn_of_outdated_variables()
        budget = self._saver.time_budget
        is_due = (
            self._should_save_soon
            or self._must_save_snapshot
            or (budget.may_be_due and budget.is_due(self._runtime.step_number))
        )
        if is_due and not self.roles.has_unknown_prefetcher and self._saver.is_between_steps(loop):
            self._save_snapshot_if_allowed(loop, may_follow_evaluation=self._should_save_soon)

    def save_snapshot_for_joining_worker(self, loader: int) -> None:
        """Saves a snapshot regardless of the time budget: an old one would give the joining worker stale counters."""
        loop = self._outer_loop
        if (
            loop
            and self.is_outer_loader(loader)
            and self._saver.is_between_steps(loop)
            and self._can_save_snapshot(loop)
        ):
            self.restart.save_snapshot(loop)

    def end_loop(self, loader: int, *, exited_early: bool, had_gradient: bool) -> None:
        """Records a loop's end. ``exited_early``: True if the script left the loop by ``break`` or an exception."""
        self.roles.open_loop_by_loader.pop(loader, None)
        if (loop := self._outer_loop) is None or not self.is_outer_loader(loader):
            return
        self.roles.end_outer_loop(loader)
        self.restart.end_loop(exited_early=exited_early)
        loop.is_finished = not exited_early
        # In these cases the script is no longer at the loop's head, so take no snapshot.
        if exited_early or self.roles.has_unknown_prefetcher or loader in self.roles.read_ahead_by_loader:
            self._outer_loop = None
        elif loader in self._last_step_epoch_by_loader:
            if (
                loop.is_real_training
                and loop.num_batches
                and not had_gradient
                and loop.call_site not in self._step_call_sites
            ):
                self._saver.stepless_call_sites.add(loop.call_site)
            self._save_snapshot_if_allowed(loop)
        elif loop.num_batches:
            self._loaders_without_steps.add(loader)

    def forget_finished_loop(self, loader: int) -> None:
        """Called when the other workers have finished the epoch, too."""
        if self.is_outer_loader(loader):
            self._outer_loop = None
        self._nested_loaders.discard(loader)

    def finish(self) -> None:
        """Called when the script has ended."""
        self.loaderless_loop.end_replay()
        if self.restart.snapshot_to_restore is not None and not self._runtime.finished:
            self.restart.drop_pending_snapshot()
        self.restart.flush_warnings()

    # --- saving ---

    @property
    def _must_save_snapshot(self) -> bool:
        """True until a restarted script has saved its first snapshot. That snapshot is exempt from the time budget."""
        return self.restart.states.snapshot is not SnapshotState.NORMAL

    def _save_snapshot_if_allowed(self, loop: OutermostLoaderLoop, *, may_follow_evaluation: bool = False) -> None:
        if not self._can_save_snapshot(loop) or self._runtime.finished:
            return
        if (
            self._must_save_snapshot
            or self._saver.time_budget.has_budget_left
            or (may_follow_evaluation and self._saver.has_unsaved_model_copy())
        ):
            self.restart.save_snapshot(loop)
        self._should_save_soon = False

    def _can_save_snapshot(self, loop: OutermostLoaderLoop) -> bool:
        return loop.is_real_training and self.restart.can_save_snapshot

    def _snapshot_for_checkpoint(self) -> tuple[int, bytes] | None:
        """Returns the current loop's loader and a new snapshot; None if the checkpoint must use the last stored
        snapshot."""
        if self.loaderless_loop.is_active:
            return (0, snapshot) if (snapshot := self.loaderless_loop.snapshot_for_checkpoint()) else None
        # If the script left the last epoch with ``break``, a remote worker does not know yet that this epoch is over.
        if self._starting_loop_args is not None:
            loader, get_epoch = self._starting_loop_args
            epoch = max(get_epoch(loader), self._last_step_epoch_by_loader[loader] + 1)
            loop = OutermostLoaderLoop(
                loader, epoch, self._loop_count_by_loader_epoch[loader, epoch], is_real_training=True
            )
            is_consistent = True
        elif self._outer_loop is not None and not self.roles.has_unknown_prefetcher:
            loop = self._outer_loop
            is_consistent = (
                loop.is_finished and loop.loader in self._last_step_epoch_by_loader
            ) or self._saver.is_between_steps(loop)
        else:
            return None
        is_consistent = is_consistent and self._can_save_snapshot(loop) and threading.get_ident() == self._thread_id
        return (loop.loader, snapshot) if is_consistent and (snapshot := self._saver.take_snapshot(loop)) else None
