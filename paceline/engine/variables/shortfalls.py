"""Collects what a restarted script does not get back exactly, for one warning."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from paceline.engine.variables import restore
from paceline.engine.variables.changes import VariableChange
from paceline.engine.variables.nodes import Path
from paceline.errors import warning

ALL = "all its variables"
_MOST_NAMES = 12


class Shortfalls:
    def __init__(self) -> None:
        self._names: dict[str, dict[str, None]] = {}  # reason -> names, in order
        self._to_keep: list[str] = []

    def add(self, names: Iterable[str], reason: str, *, can_keep: bool = True) -> None:
        """``can_keep``: False if ``run.keep`` would not help."""
        for name in names:
            self._names.setdefault(reason, {})[name] = None
            self._to_keep += [name] * (can_keep and " " not in name)

    def add_failures(self, failures: Mapping[Path, str]) -> None:
        for path, reason in failures.items():
            self.add([name_of(path)], reason)

    def take_warning(self, who: str) -> str:
        """Returns the warning and forgets its content; "" if nothing was added."""
        found, to_keep, self._names, self._to_keep = self._names, self._to_keep, {}, []
        if not found:
            return ""
        names = [name for own in found.values() for name in own]
        why = "; ".join(f"{listed(own)}: {reason}" for reason, own in found.items())
        fixes = ["a higher --save-variables"] if restore.TOO_LARGE in found else []
        if to_keep:
            holder, name = to_keep[0].removeprefix("self.").partition(".")[0], to_keep[0].rpartition(".")[2]
            fixes.append(
                f"before the loop, run.keep({holder}) if it has a state_dict, else kept = run.keep({name}=...)"
            )
        return warning(
            f"{who} may differ from an uninterrupted run in {listed(names)}", why=why, fix="; or ".join(fixes)
        )


def names_in(changes: Iterable[VariableChange]) -> list[str]:
    return [name_of(change.path) for change in changes]


def name_of(path: Path) -> str:
    """Returns the variable's name, with the first attribute or key if that is a public name."""
    is_public = len(path) > 2 and isinstance(path[2], str) and path[2].isidentifier() and path[2][0] != "_"
    return f"{path[1]}.{path[2]}" if is_public else str(path[1])


def listed(names: Iterable[str]) -> str:
    names = list(dict.fromkeys(names))
    more = f" and {len(names) - _MOST_NAMES} more" if len(names) > _MOST_NAMES else ""
    return ", ".join(names[:_MOST_NAMES]) + more
