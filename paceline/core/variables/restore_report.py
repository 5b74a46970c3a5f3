"""Collects what a restarted script does not get back exactly, for one warning."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from paceline.core.variables import restore
from paceline.core.variables.changes import VariableChange
from paceline.core.variables.nodes import Path
from paceline.errors import format_names, warning

ALL = "all its variables"


class RestoreReport:
    """The variables, loops and files that were not restored exactly, grouped by reason."""

    def __init__(self) -> None:
        self._names: dict[str, dict[str, None]] = {}  # reason -> names, in order
        self._to_keep: list[str] = []

    def add(self, names: Iterable[str], reason: str, *, suggests_keep: bool = True) -> None:
        """Records why these variables may differ. ``suggests_keep``: the warning advises ``run.keep`` for them."""
        for name in names:
            self._names.setdefault(reason, {})[name] = None
            self._to_keep += [name] * (suggests_keep and " " not in name)

    def add_failures(self, failures: Mapping[Path, str]) -> None:
        for path, reason in failures.items():
            self.add([name_of(path)], reason)

    def take_warning(self, who: str) -> str:
        """Returns the warning and forgets its content; "" if nothing was added."""
        found, to_keep, self._names, self._to_keep = self._names, self._to_keep, {}, []
        if not found:
            return ""
        names = [name for own in found.values() for name in own]
        why = "; ".join(f"{format_names(own)}: {reason}" for reason, own in found.items())
        fixes = ["a higher --save-variables"] if restore.TOO_LARGE in found else []
        if to_keep:
            holder, name = to_keep[0].removeprefix("self.").partition(".")[0], to_keep[0].rpartition(".")[2]
            fixes.append(
                f"before the loop, run.keep({holder}) if it has a state_dict, else kept = run.keep({name}=...)"
            )
        return warning(
            f"{who} may differ from an uninterrupted run in {format_names(names)}", why=why, fix="; or ".join(fixes)
        )


def names_in(changes: Iterable[VariableChange]) -> list[str]:
    return [name_of(change.path) for change in changes]


def name_of(path: Path) -> str:
    """Returns the variable's name, with the first attribute or key if that is a public name."""
    is_public = len(path) > 2 and isinstance(path[2], str) and path[2].isidentifier() and path[2][0] != "_"
    return f"{path[1]}.{path[2]}" if is_public else str(path[1])
