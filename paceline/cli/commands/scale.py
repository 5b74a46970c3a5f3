"""``paceline scale``: adds or removes workers and parameter servers during a run."""

from __future__ import annotations

from collections.abc import Sequence

from paceline import errors
from paceline.cli.parsing.options import Flags, run_directory, whole_number
from paceline.core.launcher.scale_requests import ask
from paceline.errors import HostError
from paceline.protocol.messages import Scale, Scaled
from paceline.report.run_directories import find_run


def scale_run(arguments: Sequence[str], flags: Flags) -> int:
    wanted = Scale(whole_number(flags, "workers"), whole_number(flags, "servers"))
    found = find_run(run_directory(flags), next(iter(arguments), None))
    answer = ask(found.directory, wanted)
    if not isinstance(answer, Scaled):
        raise HostError(f"run {found.name!r} answers {type(answer).__name__}")
    if answer.kind:
        option, _, value = answer.fix.partition(" ")
        options = {option[2:]: value} if option in ("--workers", "--servers") else {}
        fix = "" if options else answer.fix
        raise errors.kind_of(answer.kind, HostError)(answer.what, why=answer.why, fix=fix, options=options)
    for line in answer.told:
        print(line)
    return 0
