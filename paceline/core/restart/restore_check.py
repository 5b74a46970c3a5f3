"""Compares a restarted script with the fingerprint in its snapshot (``variables/fingerprints.py``), and ends the
restart if it has lost a change."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import torch

from paceline.core.checkpoint.resume_refusal import ResumedRun, refuse_or_warn
from paceline.core.interpreter.stack_frames import user_scopes_on_stack
from paceline.core.restart.restore_report import RestoreReport, quote_names
from paceline.core.variables.fingerprints import Fingerprint, Fingerprinter
from paceline.core.variables.saved_variables import SavedVariables, source_checksum
from paceline.core.variables.variable_changes import VariablesView, VariableTracker
from paceline.errors import format_warning
from paceline.protocol.messages import SHOW_ONCE
from paceline.protocol.script_loaders import OutermostLoaderLoop

_REASON = "snapshots cannot hold hooks or the insides of a library's data set, sampler or transform"
_FIX = "make such a change between two epochs, and only by the epoch's number"


def refuse_other_state(run: ResumedRun, names: Sequence[str]) -> None:
    """Raises ConfigError if ``names`` is not empty, unless the user allows changes."""
    if names:
        what = f"the restarted script would train with another state of {quote_names(names)}"
        refuse_or_warn(run, what, why=f"{_REASON}, and the replay has not made the same change again", fix=_FIX)


class RestoreChecker:
    """Takes and compares the fingerprints of a script with ``run.wrap``."""

    def __init__(self, variables: VariableTracker, show_notice: Callable[[str, str], None]) -> None:
        self._variables = variables
        self._show_notice = show_notice
        self._fingerprinter = Fingerprinter(_is_seeded_by_run)
        self._latest: tuple[object, Fingerprint] | None = None  # of the last snapshot within an epoch, and its loop
        self._has_warned = False
        self._saved = Fingerprint({})
        self._restored = Fingerprint({})
        self._is_edited = False
        self.is_check_due = False

    def clear_setup(self) -> None:
        self._fingerprinter.has_setup = False

    def record_setup(self) -> None:
        if not self._fingerprinter.has_setup:
            self._fingerprinter.record_setup(self._variables.current_view())

    def take_fingerprint(self, view: VariablesView, loop: OutermostLoaderLoop) -> Fingerprint:
        """Warns of a change in the middle of an epoch, since a restart repeats only an epoch's first batch."""
        now = self._fingerprinter.take(view)
        if self._latest is not None and self._latest[0] == loop.key and not self._has_warned:
            before = self._latest[1]
            names = [name for name in before.find_differences(now) if now.has_other_settings(name)]
            if names := [name for name in names if not before.has_other_settings(name)]:
                self._has_warned = True
                what = f"{quote_names(names)} changed within an epoch, so a later restart or resume may be refused"
                self._show_notice(format_warning(what, why=_REASON, fix=_FIX), SHOW_ONCE)
        self._latest = (loop.key, now) if loop.num_batches else None
        return now

    def has_fingerprint_of(self, saved: SavedVariables) -> bool:
        now = self._try_fingerprint()
        return now is not None and saved.fingerprint is not None and not now.find_changes(saved.fingerprint)

    def after_restore(self, saved: SavedVariables | None) -> None:
        if saved is not None and saved.fingerprint is not None and (now := self._try_fingerprint()) is not None:
            self._saved = saved.fingerprint
            self._restored = now
            self._is_edited = saved.source_checksum != source_checksum(user_scopes_on_stack().values())
            self.is_check_due = bool(self._saved.find_differences(now))

    def check(self, run: ResumedRun, report: RestoreReport) -> None:
        """Compares again before the first real step, since the script may set an object up before each use. Raises
        ConfigError."""
        self.is_check_due = False
        now = self._try_fingerprint() or self._restored
        still_differing = self._saved.find_differences(now)
        still_differing = [
            name for name in still_differing if not self._fingerprinter.was_set_up_like(self._saved, name)
        ]
        names = [name for name in self._saved.find_differences(self._restored) if name in still_differing]
        # An object that the replay also changed, but differently, may be a cache or a counter: it only gets a warning.
        changed = [name for name in names if now.has_other_settings(name) or self._restored.has_other_settings(name)]
        lost = [] if self._is_edited else [name for name in names if name not in changed]
        refuse_other_state(run, lost)
        named = [name for name in names if name not in lost and not (self._is_edited and name in changed)]
        report.add_unrestored(named, _REASON, suggests_keep=False)

    def _try_fingerprint(self) -> Fingerprint | None:
        with suppress(Exception):  # of the script's own objects
            return self._fingerprinter.take(self._variables.current_view())
        return None


def _is_seeded_by_run(owner: Any, name: str) -> bool:
    """The run seeds a sampler's generator for each epoch."""
    return type(vars(owner).get(name)) is torch.Generator and isinstance(owner, torch.utils.data.Sampler)
