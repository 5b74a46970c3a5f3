"""Follows a script's loops, and decides when its variables are saved and where a restarted script gets them back.

ScriptLoops --> ScriptVariables --> VariableSaver ----> StoredVariables (``variables/worker-N`` in the run's directory)
                                '-> VariableRestorer <--'
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Protocol

import torch

from paceline.config import Job
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.interpreter.loop_positions import is_fetching_in_for_loop
from paceline.core.interpreter.stack_frames import is_in_next_without_stop_handler, user_scopes_on_stack
from paceline.core.restart.epoch_skipping import EpochSkipper
from paceline.core.restart.log_files import LogFileTracker, regular_file_size
from paceline.core.restart.peer_variables import PeerVariables, load_snapshot
from paceline.core.restart.restore_report import (
    ALL_VARIABLES_LABEL,
    RestoreReport,
    changed_variable_names,
    format_variable_path,
)
from paceline.core.restart.stored_variables import REPLACED, RESUMED, VariableSnapshotCalls
from paceline.core.restart.variable_restorer import OUTDATED_SNAPSHOT_REASON, VariableRestorer
from paceline.core.restart.variable_saver import OutermostLoaderLoop, VariableSaver
from paceline.core.variables.rng_states import global_rng_states
from paceline.core.variables.saved_variables import SavedVariables
from paceline.core.variables.variable_changes import DescribedVariables, diff_variables
from paceline.protocol import messages
from paceline.protocol.loop_calls import LoopCalls


class RunConnection(Protocol):
    """What ``ScriptVariables`` needs of a worker's connection to the run (``core/worker/runtime.py``)."""

    rank: int
    job: Job
    script_state: ScriptState

    @property
    def dist_optimizers(self) -> Sequence[DistOptimizerBase]: ...

    @property
    def variable_calls(self) -> VariableSnapshotCalls: ...

    @property
    def loop_calls(self) -> LoopCalls: ...

    @property
    def is_main(self) -> bool: ...

    @property
    def finished(self) -> bool: ...

    @property
    def step_number(self) -> int: ...

    @property
    def num_workers(self) -> int: ...

    def show_notice(self, text: str, kind: str = "alarm") -> None: ...


class ScriptVariables:
    """Saves and restores the variables of the script that runs in this thread. ``before_replay`` and
    ``forget_gradients`` are called before and after a restarted script replays batches."""

    def __init__(
        self,
        runtime: RunConnection,
        logs: LogFileTracker,
        forget_gradients: Callable[[], None],
        before_replay: Callable[[], object],
    ) -> None:
        self._runtime = runtime
        self._variable_calls = runtime.variable_calls
        self._forget_gradients = forget_gradients
        self._saver = VariableSaver(
            self._variable_calls,
            runtime.script_state,
            runtime.dist_optimizers,
            logs,
            runtime.job.save_variables << 20,
            runtime.show_notice,
        )
        self._variable_tracker = self._saver.variables
        self._restore_report = RestoreReport()
        self._thread_id = threading.get_ident()
        self._peer_variables = PeerVariables(self._variable_calls, self._variable_tracker, self._restore_report)
        self._before_replay = before_replay
        # The snapshot to restore.
        self.snapshot_to_restore = (
            load_snapshot(self._variable_calls, runtime.rank) if self._variable_calls.restart_reason else None
        )
        self.before_warning_callback: Callable[[RestoreReport], None] = lambda _: None  # may add to the warning
        self.restorer: VariableRestorer | None = None  # set during the loop of that snapshot
        self.is_replaying = False  # True while the script's steps have no effect
        self.is_replay_output_muted = False  # True while its sums, evaluations and prints have none either
        self._undo_replay: Callable[[], None] = lambda: None
        self._is_snapshot_outdated = False  # True if the restored values are not those of the position in the data
        self._values_before_first_step: DescribedVariables | None = None
        self._restored_snapshot: SavedVariables | None = None  # set until this process has saved a snapshot of its own
        # True until a restarted script gets its first batch that counts.
        self._awaits_first_real_batch = bool(self._variable_calls.restart_reason)
        # True while it lacks the values of any snapshot.
        self._lacks_snapshot = self._awaits_first_real_batch and self.snapshot_to_restore is None
        self._must_save_snapshot = self._awaits_first_real_batch
        self._was_main_worker = runtime.rank == 0
        self._nested_loaders = set[int]()  # loaders whose latest loop is within ``_outer_loop``, or has no gradients
        self._outer_loop: OutermostLoaderLoop | None = None
        self._loop_count_by_loader_epoch = Counter[tuple[int, int]]()
        # Loader -> the epoch of the script's last step in a loop over it.
        self._last_step_epoch_by_loader: dict[int, int] = {}
        self._loaders_without_steps = set[int]()  # loaders over which the script has looped without a step
        # The arguments of ``record_starting_loop``.
        self._starting_loop_args: tuple[int, Callable[[int], int]] | None = None
        self._does_script_prefetch = False
        self._should_save_soon = False
        self._has_forbidden_replay = False
        self._warned_of_nested_loader = False
        self._epoch_skipper: EpochSkipper | None = None
        if runtime.job.engine == "ssh" and not (runtime.job.batches_per_step or runtime.job.is_ddp_script):
            self._epoch_skipper = EpochSkipper(runtime.loop_calls, self._variable_tracker)
            self._saver.describe_epoch_start = self._epoch_skipper.describe_epoch_start
        runtime.script_state.take_variable_snapshot = self._snapshot_for_checkpoint
        self._saver.is_only_worker = lambda: runtime.num_workers == 1 and not runtime.job.batches_per_step
        if self.snapshot_to_restore is not None:
            self._inherit_log_files(self.snapshot_to_restore)
            runtime.script_state.is_saved_in_variable_snapshot = (
                self._variable_calls.restart_reason == REPLACED and self.snapshot_to_restore.kept_state is not None
            )

    @property
    def is_restored(self) -> bool:
        """True from the moment at which the script gets its variables back, until its next snapshot."""
        return self._restored_snapshot is not None and (self.restorer is None or self.restorer.is_restored)

    def _inherit_log_files(self, saved: SavedVariables) -> None:
        self._saver.training_start_s = saved.training_start_s
        self._saver.log_files.inherit_log_paths(list(saved.log_sizes))
        for path, size_bytes in saved.log_sizes.items():
            if (now_bytes := regular_file_size(path) or 0) != size_bytes:
                extra_lines_text = "has lines from after the last snapshot, which the script may write again"
                reason = extra_lines_text if now_bytes > size_bytes else "has lost earlier lines"
                self._restore_report.add_unrestored([os.path.relpath(path)], reason, suggests_keep=False)

    # --- the script's loops ---

    def reset_initial_values(self) -> None:
        """Makes the next loop the one from which changes count."""
        self._variable_tracker.clear_initial_values()
        self._saver.initial_rng_states = global_rng_states()

    def record_starting_loop(self, loader: int, get_epoch: Callable[[int], int]) -> None:
        """Called before the run begins a loop, which may save a checkpoint."""
        self.unmute_after_last_replay()
        if self._outer_loop is None and loader in self._last_step_epoch_by_loader and torch.is_grad_enabled():
            self._starting_loop_args = loader, get_epoch
        if self._epoch_skipper is not None and self._outer_loop is None and torch.is_grad_enabled():
            self._epoch_skipper.before_outermost_loop()
            if self._starting_loop_args is not None and self.snapshot_to_restore is not None:
                self._skip_epochs_if_safe(self._epoch_skipper, loader, self.snapshot_to_restore)

    def _skip_epochs_if_safe(self, skipper: EpochSkipper, loader: int, saved: SavedVariables) -> None:
        if self._variable_calls.restart_reason == RESUMED and (skipped := skipper.try_skip_to_snapshot(loader, saved)):
            text = f"worker {self._runtime.rank} skips the finished epochs {skipped.start + 1:,} to {skipped.stop:,}"
            limit = "; what they changed outside of the script's variables, such as torch.backends, is not restored"
            self._runtime.show_notice(text + limit, "resume" if self._runtime.rank else "machine")

    def begin_loop(self, loader: int, epoch: int, skip: int, *, is_real: bool, is_training: bool, rereads: bool) -> int:
        """Returns how many batches the loader must skip: fewer than ``skip`` if the script replays them. ``rereads``:
        True if the loader would give the same batches as before a restart."""
        is_for_loop = is_fetching_in_for_loop(user_scopes_on_stack())
        self._starting_loop_args = None
        if not self._is_outermost(loader, is_for_loop=is_for_loop and is_training):
            self._nested_loaders.add(loader)
            self._should_save_soon = True  # an evaluation within an epoch often changes what matters most
            return skip
        self._nested_loaders.discard(loader)
        epoch = epoch if is_real else self._variable_calls.current_epoch(loader)
        is_peek = self._is_first_batch_peek(loader, epoch)
        loop = OutermostLoaderLoop(loader, epoch, self._loop_count_by_loader_epoch[loader, epoch], is_real, is_for_loop)
        self._outer_loop = loop
        self._loop_count_by_loader_epoch[loader, epoch] += 1
        if self._epoch_skipper is not None and is_training:
            self._epoch_skipper.record_outermost_loop(loader, epoch)
        try:
            self._variable_tracker.record_initial_values()
        except Exception as error:  # noqa: BLE001  of the script's own objects
            self._saver.warn_of_error(error)
        will_train = loader in self._last_step_epoch_by_loader or (
            is_training and loader not in self._loaders_without_steps
        )
        if self.snapshot_to_restore is not None and self.snapshot_to_restore.loop_id == loop.key:
            return skip - self._start_restore(self.snapshot_to_restore, loop, skip if rereads else 0)
        if is_peek:
            return 0  # a peek at the first batch, as before the restart
        if (
            self.snapshot_to_restore is not None
            and is_real
            and loader == self.snapshot_to_restore.loop_id[0]
            and loop.key > self.snapshot_to_restore.loop_id
        ):
            self._drop_pending_snapshot()
        if (
            self._variable_calls.restart_reason == REPLACED
            and is_real
            and not (self._last_step_epoch_by_loader or epoch or skip)
        ):
            self._lacks_snapshot = False  # the replaced process had not trained
        if self._restored_snapshot is not None and will_train and (skip or not is_real) and not self._runtime.finished:
            self._mark_snapshot_outdated(self._restored_snapshot)
        if will_train:
            self._save_snapshot_if_allowed(loop)
        return skip

    def _is_outermost(self, loader: int, *, is_for_loop: bool) -> bool:
        """False for a loop without gradients, or within another loop. A ``next(iterator)`` outside the training loop,
        whose iterator stays open, is not such another loop."""
        if not torch.is_grad_enabled() or threading.get_ident() != self._thread_id:
            return False
        other = self._outer_loop
        return (
            other is None
            or other.loader == loader
            or not (other.is_for_loop or (self._last_step_epoch_by_loader and not is_for_loop))
        )

    def _is_first_batch_peek(self, loader: int, epoch: int) -> bool:
        """True if the script calls ``next(iter(loader))`` before the loop of its snapshot, in the same epoch."""
        key = loader, epoch, self._loop_count_by_loader_epoch[loader, epoch]
        return (
            self.snapshot_to_restore is not None
            and key < self.snapshot_to_restore.loop_id < (loader, epoch + 1)
            and is_in_next_without_stop_handler()
        )

    def is_peek_in_first_epoch(self, loader: int) -> bool:
        """True if the loop that begins now is such a peek, in the first epoch. It must not continue that epoch."""
        return not self._last_step_epoch_by_loader and self._is_first_batch_peek(loader, 0)

    def _start_restore(self, saved: SavedVariables, loop: OutermostLoaderLoop, rereadable: int) -> int:
        """Returns how many batches the loader must read again."""
        missed = self._variable_calls.num_batches_since_snapshot()
        self.snapshot_to_restore = None
        self._restored_snapshot = saved
        if saved.is_loop_finished and not loop.is_real_training and missed is None:
            missed = 0
        elif missed is None or (missed and saved.is_loop_finished):
            self._mark_snapshot_outdated(saved)
            missed = 0
        rereads = loop.is_real_training and missed <= rereadable
        restorer = VariableRestorer(
            saved,
            loop,
            self._variable_tracker,
            self._runtime.script_state,
            self._restore_report,
            missed=missed,
            rereads=rereads,
            muted=lambda: self._enter_muted_replay(keeps_random=not rereads),
        )
        self.restorer = restorer
        # Else the run's own states are the right ones.
        if not (self._runtime.job.batches_per_step or self._is_snapshot_outdated):
            restorer.initial_rng_states = self._saver.initial_rng_states
            if loop.is_real_training and not saved.num_batches:
                # The run's state comes first: the snapshot has older generators.
                self._runtime.loop_calls.before_first_fetch()
        if self._runtime.script_state.is_saved_in_variable_snapshot:
            restorer.kept_state = self._saver.kept_state
        restorer.restore_or_record_at_start()
        return missed if rereads else 0

    def _variable_names_in_snapshot(self, saved: SavedVariables) -> list[str]:
        return [
            *changed_variable_names(saved.changes),
            *(
                self._saver.kept_state.component_names()
                if self._runtime.script_state.is_saved_in_variable_snapshot
                else ()
            ),
        ]

    def _enter_muted_replay(self, *, keeps_random: bool) -> ExitStack:
        """Mutes the script. Closing the result undoes what it has done to schedulers, buffers and ``run.keep``."""
        self._before_replay()
        with ExitStack() as stack:
            stack.callback(self._forget_gradients)
            self._undo_replay = stack.enter_context(
                self._runtime.script_state.restore_state_on_exit(self._runtime.dist_optimizers, with_rng=keeps_random)
            )
            self._set_muted(True)
            self.is_replaying = True
            stack.callback(self._set_muted, False)
            stack.callback(setattr, self, "is_replaying", False)
            return stack.pop_all()

    def _set_muted(self, is_muted: bool) -> None:
        self.is_replay_output_muted = is_muted
        self._variable_calls.set_replay_muted(is_muted)

    def unmute_after_last_replay(self) -> None:
        """Called before a loop or a sum. After the last replayed step, the weights are those that an evaluation there
        is meant to see, so it runs in full."""
        loop = self._outer_loop
        restorer = self.restorer
        is_last = (
            loop is not None
            and restorer is not None
            and not restorer.num_batches_to_replay
            and loop.batch_count_at_last_step == loop.num_batches
        )
        if (
            self.is_replay_output_muted
            and is_last
            and loop is not None
            and loop.is_real_training
            and not self._runtime.job.batches_per_step
        ):
            self._undo_replay()  # such as the statistics of batch norm
            self._set_muted(False)

    def is_rereading_for_replay(self, loader: int) -> bool:
        """True if the batch that ``loader`` reads now is one to replay."""
        restorer = self.restorer
        return (
            restorer is not None
            and restorer.rereads_batches
            and restorer.num_batches_to_replay > 0
            and self.is_outer_loader(loader)
        )

    def is_loop_within_training_batch(self, loader: int) -> bool:
        """True for a loop that runs between the training loop's step and its next batch, such as an evaluation."""
        if (loop := self._outer_loop) is None or self.is_outer_loader(loader):
            return False
        return loop.is_for_loop and loop.batch_count_at_last_step == loop.num_batches and not loop.is_waiting_for_batch

    def is_outer_loader(self, loader: int) -> bool:
        return self._outer_loop is not None and self._outer_loop.loader == loader and loader not in self._nested_loaders

    def record_batch_start(self, loader: int) -> None:
        """Called before the script gets a batch that counts."""
        if (loop := self._outer_loop) is None:
            return
        if not self.is_outer_loader(loader):
            if torch.is_grad_enabled() and any(model.training for model in self._runtime.script_state.models):
                if (
                    not self._warned_of_nested_loader
                    and self._variable_calls.restart_reason
                    and self._runtime.step_number
                ):
                    reason = "a loader that is read within another one's epoch begins anew"
                    self._restore_report.add_unrestored(
                        [f"the batches of loader {loader}"], reason, suggests_keep=False
                    )
                    self._warned_of_nested_loader = True
                    self.flush_warnings()
                self._forbid_replay()
            return
        if (
            self._awaits_first_real_batch
            and self.snapshot_to_restore is None
            and loader not in self._loaders_without_steps
        ):
            self._finish_restore_at_first_batch(loop)
        loop.num_batches += 1
        loop.is_waiting_for_batch = False

    def before_step(self, *, prefetches: bool) -> None:
        if prefetches and not self._does_script_prefetch:
            self._does_script_prefetch = True
            self._forbid_replay()
        if (loop := self._outer_loop) is not None:
            loop.batch_count_at_last_step = loop.num_batches
            self._last_step_epoch_by_loader[loop.loader] = loop.epoch
            if self.snapshot_to_restore is not None and loop.is_real_training and not loop.is_waiting_for_batch:
                self._drop_pending_snapshot()
        elif self._awaits_first_real_batch and not self._loop_count_by_loader_epoch and self._runtime.step_number:
            self._awaits_first_real_batch = False
            reason = "they start over, as its main thread loops over no wrapped loader; only run.step continues"
            self._restore_report.add_unrestored([ALL_VARIABLES_LABEL], reason, suggests_keep=False)
            self.flush_warnings()

    def _forbid_replay(self) -> None:
        if not self._has_forbidden_replay:
            self._has_forbidden_replay = True
            self._variable_calls.forbid_replay()

    def save_snapshot_if_due(self, loader: int) -> None:
        if (loop := self._outer_loop) is None or not self.is_outer_loader(loader):
            return
        loop.is_waiting_for_batch = True
        if self._values_before_first_step is not None and loop.batch_count_at_last_step is not None:
            self._warn_of_outdated_variables(self._values_before_first_step)
        budget = self._saver.time_budget
        is_due = (
            self._should_save_soon
            or self._must_save_snapshot
            or (budget.may_be_due and budget.is_due(self._runtime.step_number))
        )
        if is_due and not self._does_script_prefetch and self._saver.is_between_steps(loop):
            self._save_snapshot_if_allowed(loop)

    def end_loop(self, loader: int, *, exited_early: bool) -> None:
        """``exited_early``: the script has left its loop by ``break`` or an exception."""
        if (loop := self._outer_loop) is None or not self.is_outer_loader(loader):
            return
        restorer, self.restorer = self.restorer, None
        if restorer is not None:
            restorer.finish_restore_at_loop_end(exited_early=exited_early)
            self.flush_warnings()
        loop.is_finished = not exited_early
        if exited_early or self._does_script_prefetch:  # the script no longer stands at the loop's head
            self._outer_loop = None
        elif loader in self._last_step_epoch_by_loader:
            self._save_snapshot_if_allowed(loop)
        elif loop.num_batches:
            self._loaders_without_steps.add(loader)

    def forget_finished_loop(self, loader: int) -> None:
        """Called when the other workers have finished the epoch, too."""
        if self.is_outer_loader(loader):
            self._outer_loop = None
        self._nested_loaders.discard(loader)

    # --- saving ---

    def _save_snapshot_if_allowed(self, loop: OutermostLoaderLoop) -> None:
        if (
            self._can_save_snapshot(loop)
            and not self._runtime.finished
            and (self._must_save_snapshot or self._saver.time_budget.has_budget_left)
        ):
            if self._runtime.is_main and not self._was_main_worker:
                self._was_main_worker = True
                self._peer_variables.inherit_from_worker_0()
                self.flush_warnings()
            self._saver.save_snapshot(loop, self._runtime.step_number)
            self._restored_snapshot = None
            self._should_save_soon = False
            self._must_save_snapshot = False

    def _can_save_snapshot(self, loop: OutermostLoaderLoop) -> bool:
        is_restoring = self.restorer is not None and (
            self.restorer.num_batches_to_replay or not self.restorer.is_restored
        )
        return (
            loop.is_real_training and self.snapshot_to_restore is None and not is_restoring and not self._lacks_snapshot
        )

    def _snapshot_for_checkpoint(self) -> tuple[int, bytes] | None:
        """Returns the loader of the loop and a snapshot; None if the last stored snapshot must do."""
        # A remote worker does not know yet that an epoch with a ``break`` is over.
        if self._starting_loop_args is not None:
            loader, get_epoch = self._starting_loop_args
            epoch = max(get_epoch(loader), self._last_step_epoch_by_loader[loader] + 1)
            loop = OutermostLoaderLoop(
                loader, epoch, self._loop_count_by_loader_epoch[loader, epoch], is_real_training=True
            )
            is_consistent = True
        elif self._outer_loop is not None and not self._does_script_prefetch:
            loop = self._outer_loop
            is_consistent = (
                loop.is_finished and loop.loader in self._last_step_epoch_by_loader
            ) or self._saver.is_between_steps(loop)
        else:
            return None
        is_consistent = is_consistent and self._can_save_snapshot(loop) and threading.get_ident() == self._thread_id
        return (loop.loader, snapshot) if is_consistent and (snapshot := self._saver.take_snapshot(loop)) else None

    # --- a restarted script begins to train ---

    def _finish_restore_at_first_batch(self, loop: OutermostLoaderLoop) -> None:
        if self._lacks_snapshot:
            if copied := self._peer_variables.copy_from_peer(loop.loader):
                self._runtime.show_notice(f"note: worker {self._runtime.rank} is new, and has copied {copied}", "note")
        elif self._runtime.rank == 0 and self._variable_calls.restart_reason == RESUMED:
            self._peer_variables.report_lost_accumulators(loop, self._runtime.job.workers)
        self._awaits_first_real_batch = False
        self._lacks_snapshot = False
        if self._is_snapshot_outdated:  # the first step shows which other variables lack batches
            self._values_before_first_step = self._variable_tracker.current_view().describe_live_variables(in_body=True)
        else:
            self.flush_warnings()

    def _mark_snapshot_outdated(self, saved: SavedVariables) -> None:
        self._is_snapshot_outdated = True
        self._restore_report.add_unrestored(self._variable_names_in_snapshot(saved), OUTDATED_SNAPSHOT_REASON)

    def _warn_of_outdated_variables(self, before: DescribedVariables) -> None:
        changed = diff_variables(before, self._variable_tracker.current_view().describe_live_variables(in_body=True))
        self._restore_report.add_unrestored(
            [format_variable_path(path) for path, _, _ in changed], OUTDATED_SNAPSHOT_REASON
        )
        self._values_before_first_step = None
        self._is_snapshot_outdated = False
        self.flush_warnings()

    def _drop_pending_snapshot(self) -> None:
        assert self.snapshot_to_restore is not None
        self._restore_report.add_unrestored(
            self._variable_names_in_snapshot(self.snapshot_to_restore),
            "saved in a loop that the script has not come to",
        )
        self.snapshot_to_restore = None
        self.flush_warnings()

    def finish(self) -> None:
        """Called when the script has ended."""
        if self.snapshot_to_restore is not None and not self._runtime.finished:
            self._drop_pending_snapshot()
        self.flush_warnings()

    def flush_warnings(self) -> None:
        self.before_warning_callback(self._restore_report)
        # All workers of a resumed run tend to have the same warning.
        is_resumed = self._variable_calls.restart_reason == RESUMED
        subject = "the resumed script" if is_resumed else f"the script of worker {self._runtime.rank}"
        if text := self._restore_report.pop_warning(subject):
            self._runtime.show_notice(text, messages.SHOW_ONCE if is_resumed else "alarm")
