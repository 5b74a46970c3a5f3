"""Finds out from a script's source code whether it is written for paceline or for torchrun. Does not run the script."""

from __future__ import annotations

import shlex
from collections.abc import Collection

from paceline.cli.parsing.command_line import FOREIGN_FLAG_HINTS
from paceline.config import Job
from paceline.config_ddp_scripts import DDP_SCRIPT_LABELS
from paceline.core.process.entrypoint import Script
from paceline.core.process.script_source import find_imported_names
from paceline.errors import UsageError, format_warning

_LIGHTNING_PACKAGES = ("lightning", "pytorch_lightning", "lightning_fabric")
# Kind of script, package, and names in the package that show this kind. The first row that matches decides.
_SIGNS = (
    ("wrap", "paceline", ()),
    *(("lightning", package, ()) for package in _LIGHTNING_PACKAGES),
    ("trainer", "transformers", ("Trainer", "Seq2SeqTrainer", "TrainingArguments", "Seq2SeqTrainingArguments")),
    ("trainer", "trl", ()),
    ("accelerate", "accelerate", ("Accelerator",)),
    ("ddp", "torch.distributed", ()),
    ("ddp", "torch", ("DistributedDataParallel",)),
)
_LIBRARIES = {package for _, package, _ in _SIGNS}


def detect_script_kind(program: Script) -> str | None:
    """Returns the kind of a script that is written for torchrun. Returns None if the script imports paceline, or shows
    no sign of distributed training."""
    kinds = _matching_kinds(find_imported_names(program, _LIBRARIES))
    return kinds[0] if kinds and kinds[0] != "wrap" else None


def library_warnings(job: Job, program: Script) -> list[str]:
    """Returns warnings if a script combines paceline's API with a library's training loop, or ignores
    ``--mixed-precision``."""
    names = find_imported_names(program, _LIBRARIES)
    kinds = {*_matching_kinds(names)}
    warnings = []
    loops = {*_matching_kinds([name for name in names if name.endswith("Trainer")])} & {"trainer", "lightning"}
    if loops and "wrap" in kinds and not job.is_ddp_script:
        library = "Lightning" if "lightning" in loops else "the Trainer"
        command = shlex.join(["paceline", "run", str(program.path), *program.args])
        warnings.append(
            format_warning(
                f"{program.name} uses both paceline's API and {library}",
                why=f"in such a script, {library} miscounts its steps after a lost worker or a resume",
                fix=f"remove the paceline lines from the script, then: {command}",
            )
        )
    has_precision = job.script_environment.get("ACCELERATE_MIXED_PRECISION", "no") != "no"
    if has_precision and not {job.script_kind, *kinds} & {"accelerate", "trainer"}:
        why, fix = FOREIGN_FLAG_HINTS["--mixed-precision"]
        what = f"--mixed-precision has no effect: {program.name} uses neither Accelerate nor the Trainer"
        warnings.append(format_warning(what, why=why, fix=fix))
    return warnings


def refuse_ddp_script(job: Job, program: Script, command: str, why: str, fix_command: str = "paceline run") -> None:
    """Raises UsageError if the script is written for torchrun. The fix starts the script with ``fix_command``."""
    if job.script_kind in DDP_SCRIPT_LABELS:
        raise UsageError(
            f"{command} does not work with this {DDP_SCRIPT_LABELS[job.script_kind]}",
            why=why,
            fix=f"{fix_command} {shlex.join([str(program.path), *program.args])}",
        )


def _matching_kinds(names: Collection[str]) -> list[str]:
    return [
        kind
        for kind, package, members in _SIGNS
        if any(
            f"{name}.".startswith(f"{package}.") and (not members or {*members} & {*name.split(".")}) for name in names
        )
    ]
