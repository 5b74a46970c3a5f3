"""Uses the snapshots of other workers' variables: for a worker that is new, and in place of workers that are gone."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from paceline.core.epochs.stored_variables import VariableCalls
from paceline.core.epochs.variable_saver import BatchLoop
from paceline.core.variables import nodes
from paceline.core.variables.changes import Variables
from paceline.core.variables.frames import running_scopes
from paceline.core.variables.loop_positions import loop_targets, restore_loop_positions, without_epoch
from paceline.core.variables.restore_report import ALL, RestoreReport, names_in
from paceline.core.variables.saved_variables import SavedVariables
from paceline.errors import format_names


def load_snapshot(calls: VariableCalls, rank: int) -> SavedVariables | None:
    with suppress(msgspec.DecodeError, RecursionError):
        return msgspec.msgpack.decode(calls.load_variables(rank), type=SavedVariables)
    return None


class PeerVariables:
    """Call each method while the script waits for a batch."""

    def __init__(self, calls: VariableCalls, variables: Variables, report: RestoreReport) -> None:
        self._calls, self._variables, self._report = calls, variables, report

    def copy_from_peer(self, loader: int) -> str:
        """Gives this worker the values of another one, without its generators and the sums of its epoch. Returns what
        was copied from whom; "" if nothing."""
        peer = self._calls.await_peer(loader)
        if peer is None or (saved := load_snapshot(self._calls, peer)) is None:
            self._report.add([ALL], "no snapshot of them was saved", suggests_keep=False)
            return ""
        scopes = running_scopes()
        of_epoch, positions = without_epoch(scopes, saved.positions) if saved.batches else (set(), saved.positions)
        changes = [one for one in saved.changes if one.path[:2] not in of_epoch]
        changes = [one for one in changes if not nodes.has_kind(one.value, nodes.GENERATOR)]
        self._report.add_failures(self._variables.apply(changes, resets=False))
        restore_loop_positions(scopes, positions, is_within_epoch=False)
        return f"{format_names(names_in(changes))} from worker {peer}" if changes else ""

    def name_sums_of_absent(self, loop: BatchLoop, first_rank: int) -> None:
        """Names what the workers from ``first_rank`` on, which a resumed run lacks, had added up in this epoch."""
        rank, scopes = first_rank, running_scopes()
        while (saved := load_snapshot(self._calls, rank)) is not None:
            if saved.loop == loop.key and saved.batches:
                of_epoch, targets = without_epoch(scopes, saved.positions)[0], loop_targets(scopes)
                own = [one for one in saved.changes if one.path[:2] in of_epoch or not of_epoch]
                names = names_in(one for one in own if one.path[:2] not in targets)
                self._report.add(names, "the workers that are gone had values of their own", suggests_keep=False)
            rank += 1

    def succeed_worker_0(self) -> None:
        """Copies what only the lost worker 0 had, since it was changed under ``if run.is_main:``."""
        if (saved := load_snapshot(self._calls, 0)) is not None:
            own = {change.path[:2] for change in self._variables.changes(self._variables.look(), 0)}
            of_epoch, _ = without_epoch(running_scopes(), saved.positions)
            changes = [one for one in saved.changes if one.path[:2] not in own | of_epoch]
            self._report.add_failures(self._variables.apply(changes, resets=False))
            reason = "copied from the last snapshot of worker 0, which is lost"
            self._report.add(names_in(changes), reason, suggests_keep=False)
