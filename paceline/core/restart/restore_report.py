"""Collects what a restarted script does not get back exactly, for one warning."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from paceline.core.variables import value_restorer
from paceline.core.variables.value_nodes import VariablePath
from paceline.core.variables.variable_changes import VariableChange
from paceline.errors import format_names, format_warning

ALL_VARIABLES_LABEL = "all its variables"


class RestoreReport:
    """The variables, loops and files that were not restored exactly, grouped by reason."""

    def __init__(self) -> None:
        self._names_by_reason: dict[str, dict[str, None]] = {}  # reason -> names, in order
        self._names_to_suggest_for_keep: list[str] = []

    def add_unrestored(self, names: Iterable[str], reason: str, *, suggests_keep: bool = True) -> None:
        """Records why these variables may differ. ``suggests_keep``: the warning advises ``run.keep`` for them."""
        for name in names:
            self._names_by_reason.setdefault(reason, {})[name] = None
            self._names_to_suggest_for_keep += [name] * (suggests_keep and " " not in name)

    def add_failures(self, failures: Mapping[VariablePath, str]) -> None:
        for path, reason in failures.items():
            self.add_unrestored([format_variable_path(path)], reason)

    def pop_warning(self, subject: str) -> str:
        """Returns the warning and forgets its content; "" if nothing was added."""
        by_reason, suggestions, self._names_by_reason, self._names_to_suggest_for_keep = (
            self._names_by_reason,
            self._names_to_suggest_for_keep,
            {},
            [],
        )
        if not by_reason:
            return ""
        names = [name for reason_names in by_reason.values() for name in reason_names]
        why = "; ".join(f"{format_names(reason_names)}: {reason}" for reason, reason_names in by_reason.items())
        fixes = ["a higher --save-variables"] if value_restorer.TOO_LARGE_REASON in by_reason else []
        if suggestions:
            holder = suggestions[0].removeprefix("self.").partition(".")[0]
            name = suggestions[0].rpartition(".")[2]
            fixes.append(
                f"before the loop, run.keep({holder}) if it has a state_dict, else kept = run.keep({name}=...)"
            )
        quoted = format_names([name if " " in name else f"`{name}`" for name in names])
        what = f"{subject} may differ from an uninterrupted run in {quoted}"
        return format_warning(what, why=why, fix="; or ".join(fixes))


def changed_variable_names(changes: Iterable[VariableChange]) -> list[str]:
    return [format_variable_path(change.path) for change in changes]


def format_variable_path(path: VariablePath) -> str:
    """Returns the variable's name, with the first attribute or key if that is a public name."""
    is_public = len(path) > 2 and isinstance(path[2], str) and path[2].isidentifier() and path[2][0] != "_"
    return f"{path[1]}.{path[2]}" if is_public else str(path[1])
