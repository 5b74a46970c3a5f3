"""``paceline doctor --patches``: lists what paceline changes in Python, PyTorch and other libraries."""

from __future__ import annotations

import textwrap

from paceline.cli.parsing.options import Flags
from paceline.cli.terminal.output import create_screen, print_json
from paceline.core.patches import patch_list
from paceline.core.patches.patch import Patch
from paceline.errors import UsageError

_FOOTER = (
    "Where two patches change one function, the later one gets the call first. paceline also replaces methods of "
    "single objects: the optimizers and schedulers that it wraps, and the layers of a pipeline."
)


def print_patches(flags: Flags) -> int:
    for other in ("listen", "peer", "hosts"):
        if other in flags:
            raise UsageError(f"--patches and --{other} are given together", options={other: None})
    records = [
        {"name": name, "targets": [t.replace(":", ".") for t in patch.targets], "when": patch.when, "why": patch.why}
        for name, patch in vars(patch_list).items()
        if isinstance(patch, Patch)
    ]
    if "json" in flags:
        print_json(records)
        return 0
    screen = create_screen()
    wrapper = textwrap.TextWrapper(max(screen.width, 40), subsequent_indent=" " * 9, break_long_words=False)
    for record in records:
        screen.print(record["name"], style="bold")
        for label, text in (
            ("what:", ", ".join(record["targets"])),
            ("when:", record["when"]),
            ("why:", record["why"]),
        ):
            screen.print(wrapper.fill(f"  {label:6} {text}"), soft_wrap=True, markup=False)
        screen.print()
    screen.print(_FOOTER)
    return 0
