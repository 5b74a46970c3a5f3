"""Gives a restarted script its variables back, in the loop in which they were saved.

The script then replays the batches that it had trained on after the snapshot, with steps that have no effect. So what
it counts with each batch is exact. docs/design/variables.md has the reasons.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import ExitStack
from itertools import zip_longest
from typing import Any

from paceline.core.checkpoint.kept_state import KeptState
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.data.batch_copies import copy_of
from paceline.core.epochs.variable_saver import BatchLoop
from paceline.core.variables import nodes
from paceline.core.variables.changes import Described, VariableChange, Variables, changed_between
from paceline.core.variables.frames import running_scopes
from paceline.core.variables.generators import global_generators, set_generator_state
from paceline.core.variables.loop_positions import library_of_loop, restore_loop_positions
from paceline.core.variables.nodes import Path, Value, ValueNode
from paceline.core.variables.restore_report import RestoreReport, name_of, names_in
from paceline.core.variables.saved_variables import SavedVariables, source_checksum

OUTDATED = "restored from another batch than the one at which training continues"


class VariableRestorer:
    """Restores ``saved`` in ``loop``. Implements ``Restoring`` (``core/data/loader_iterator.py``).

    ``missed``: how many batches to replay. ``rereads``: True if the loader begins with just these; otherwise its first
    batch is repeated. ``muted()`` returns a context in which the script's steps have no effect.
    """

    def __init__(
        self,
        saved: SavedVariables,
        loop: BatchLoop,
        variables: Variables,
        keeper: ScriptState,
        report: RestoreReport,
        *,
        missed: int,
        rereads: bool,
        muted: Callable[[], ExitStack],
    ) -> None:
        self._saved, self._loop, self._variables, self._keeper = saved, loop, variables, keeper
        self._report, self._missed, self.rereads, self._new_muted = report, missed, rereads, muted
        self.left = missed  # batches still to replay
        self.batches = 0  # how many batches of this loop the script's variables have seen
        # The global generators' states before training; empty if they must stay as they are.
        self.initial_random: list[bytes] = []
        self.kept_state: KeptState | None = None  # set if that state comes from the snapshot, too
        self._has_values = self.is_restored = False
        self._before_reading: Described | None = None
        self._before_replay: Described = {}
        self._before_dummy: Described | None = None  # set if the script gets a dummy batch with its restored values
        self._muted: ExitStack | None = None

    def begin(self) -> None:
        """Called before the loader reads anything."""
        if self._saved.batches:
            self._before_reading = self._variables.look().live_variables()
        else:
            self.restore()

    def restore_values(self) -> None:
        if self._has_values:
            return
        self._has_values, variables, spared = True, self._variables, list[Path]()
        if self._before_reading is not None:  # the loader has begun its epoch anew, as a sampler that shuffles does
            spared = [path for path, _, _ in changed_between(self._before_reading, variables.look().live_variables())]
        self._before_reading = None
        self._report.add_failures(variables.apply(self._applicable(), resets=True, spared=spared))
        if self.initial_random:
            states = zip_longest(self._saved.generators, self.initial_random)
            for generator, (state, initial) in zip(global_generators(), states, strict=False):
                set_generator_state(generator, state or initial)

    def _applicable(self) -> list[VariableChange]:
        """Leaves out the changes that the user has overruled by editing the script."""
        saved, scopes = self._saved, running_scopes()
        if saved.source == source_checksum(scopes.values()):
            return saved.changes
        applicable, new_in_keep = [], self._keeper.values.state().keys() - {*saved.kept}
        for change in saved.changes:
            initial = self._variables.initial_at(change.path)
            if change.path[-1] in new_in_keep and not isinstance(change.value, ValueNode):
                self._keeper.values.load({str(change.path[-1]): change.value})
            if (
                isinstance(change.initial, ValueNode)
                or isinstance(initial, ValueNode)
                or nodes.are_equal(initial, change.initial)
            ):
                applicable.append(change)
            else:
                reason = f"begins with {initial!r:.40} in the edited script, so its saved value is not used"
                self._report.add([name_of(change.path)], reason, suggests_keep=False)
        return applicable

    def restore(self, *, can_read_loops: bool = True) -> None:
        self.restore_values()
        self.is_restored = True
        if self.kept_state is not None:
            lost = self.kept_state.load(self._saved.kept_state or {}, with_settings=not self._missed)
            self._report.add(lost, "not in the snapshot, and no other worker is left to copy from")
        self.batches = self._loop.batches = self._saved.batches
        if can_read_loops:
            scopes, is_within = running_scopes(), self._loop.is_real and self.batches > 0
            loops = restore_loop_positions(scopes, self._saved.positions, is_within_epoch=is_within)
            self._report.add(loops, "has other numbers", suggests_keep=False)
            if library := library_of_loop(scopes):
                self._report.add(
                    [f"what {library} counts"], "only the script's own variables are restored", suggests_keep=False
                )

    def replay(self, batch: Any, *, is_dummy: bool) -> Generator[Any, None, bool]:
        if not self.is_restored:
            if is_dummy and not self.left:
                self._has_values, self._before_reading = False, None  # ``end`` restores them after the dummy batch
                return False
            self.restore()
        if not self.left:
            self._before_dummy = self._variables.look().live_variables(in_body=True) if is_dummy else None
            return False
        if self._muted is None:
            self._before_replay = self._variables.look().live_variables(in_body=True)
            self._muted = self._new_muted()
        for _ in range(1 if self.rereads else self.left):
            self.batches = self._loop.batches = self.batches + 1
            self.left -= 1
            yield batch if self.rereads or (copied := copy_of(batch)) is None else copied
        if not self.left:
            self._end_replay()
        return is_dummy or self.rereads

    def end(self, *, has_left: bool) -> None:
        """Called when the loop ends. ``has_left``: by ``break`` or an exception."""
        if not self.is_restored:
            self.restore(can_read_loops=not has_left)
        self._end_replay()
        if self._before_dummy is not None:
            changed = changed_between(self._before_dummy, self._variables.look().live_variables(in_body=True))
            reason = "changed by a dummy batch, as the other workers had trained on the whole epoch"
            self._report.add([name_of(path) for path, _, _ in changed], reason, suggests_keep=False)
        if self.left:
            self.left = 0
            self._report.add(names_in(self._saved.changes), OUTDATED)

    def _end_replay(self) -> None:
        if self._muted is None:
            return
        muted, self._muted = self._muted, None
        replayed = {} if self.kept_state is None else self.kept_state.take()
        muted.close()
        count = self._missed - self.left
        changed = changed_between(self._before_replay, self._variables.look().live_variables(in_body=True))
        names = [name_of(path) for path, old, new in changed if not self._is_exact(old, new, count)]
        if self.kept_state is not None:
            names += self.kept_state.differing(self.kept_state.take(), replayed)
            self.kept_state.load(replayed, with_settings=False)
        how = "newer weights" if self.rereads else "newer weights and other data"
        self._report.add(names, f"the last batches before the interruption were computed again, with {how}")
        self._before_replay = {}

    def _is_exact(self, old: Value, new: Value, count: int) -> bool:
        """True for a change that cannot depend on the weights: that of a counter of batches, or of a generator."""
        if isinstance(new, ValueNode):
            return new.kind == nodes.IGNORED or (self.rereads and new.kind in (nodes.GENERATOR, nodes.COUNTER))
        return self.rereads and type(old) is int and type(new) is int and abs(new - old) == count
