"""Writes the tables of docs/design/patch-list.md from paceline's list: ``python -m tests.patch_tables``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

from paceline.core.patches import patch_list
from paceline.core.patches.patch import Patch
from tests.support.paths import ROOT

PAGE = ROOT / "docs" / "design" / "patch-list.md"
START = "<!-- written by: python -m tests.patch_tables -->\n"
END = "<!-- end of the patches -->\n"

# How a user avoids a patch. The page says that all others, except those of unchanged scripts, cannot be switched off.
SWITCHES = {
    patch_list.ISOLATED_COPY: "`--check-first-step off`",
    patch_list.OBSERVED_FIRST_STEP: "`--check-first-step off`",
    patch_list.MATRIX_PRODUCTS: "`--kernels standard`, without `--precision bf16`",
    patch_list.NO_RAY_DASHBOARD: "`RAY_USAGE_STATS_ENABLED=1`",
    patch_list.EMBEDDING_STEPS: "use `nn.Embedding`",
    patch_list.DEFERRED_LAYERS: "no `--layout`",
    patch_list.PARAMETERS_IN_FILES: "no `--layout`",
    patch_list.FAKE_PARAMETERS: "no `--layout`",
    patch_list.SAVED_TENSOR_HOOKS: "torch 2.7 or newer",
    patch_list.REFUSED_OBJECTS: "no `--insecure`",
}
_ONLY_IN_UNCHANGED_SCRIPTS = ("in each worker of an unchanged script", "in an unchanged script")


def updated_page() -> str:
    """Returns the page with the tables of the current list."""
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(START)
    return before + START + "\n".join(_sections()) + "\n" + END + rest.partition(END)[2]


def _sections() -> Iterator[str]:
    others = [patch for patch in Patch.all if patch not in SWITCHES]
    of_unchanged_scripts = [patch for patch in others if patch.when.startswith(_ONLY_IN_UNCHANGED_SCRIPTS)]
    yield "\n## Patches that cannot be switched off\n"
    yield from _table(patch for patch in others if patch not in of_unchanged_scripts)
    yield "\n## Patches of unchanged scripts\n\nTo avoid these patches, rewrite the script with `run.wrap`.\n"
    yield from _table(of_unchanged_scripts)
    yield "\n## Patches that you can avoid\n"
    yield from _table(SWITCHES)


def _table(patches: Iterable[Patch]) -> Iterator[str]:
    """Yields a table's lines. Patches that are installed at the same moment follow each other."""
    rows_by_moment = defaultdict[str, list[list[str]]](list)
    titles = ["When", "Patched", "Why"]
    for patch in patches:
        row = [_format_targets(patch), patch.why]
        if patch in SWITCHES:
            row.append(SWITCHES[patch])
            titles[3:] = ["Switch it off"]
        rows_by_moment[patch.when].append(row)
    yield _line(titles)
    yield "|---" * len(titles) + "|"
    for when, rows in rows_by_moment.items():
        for number, row in enumerate(rows):
            yield _line(["" if number else when, *row])


def _line(cells: list[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _format_targets(patch: Patch) -> str:
    """Names each module once, together with the other modules in which the same names are patched."""
    names_by_module = defaultdict[str, list[str]](list)
    for target in patch.targets:
        module, _, name = target.partition(":")
        names_by_module[module].append(name)
    modules_by_names = defaultdict[tuple[str, ...], list[str]](list)
    for module, names in names_by_module.items():
        modules_by_names[tuple(names)].append(module)
    return "; ".join(
        f"`{modules[0]}.{names[0]}`" if len(modules) == len(names) == 1 else f"{_code(modules)}: {_code(names)}"
        for names, modules in modules_by_names.items()
    )


def _code(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


if __name__ == "__main__":
    PAGE.write_text(updated_page(), encoding="utf-8")
