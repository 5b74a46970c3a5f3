"""``paceline scale``: adds or removes workers and parameter servers during a run."""

from __future__ import annotations

from collections.abc import Sequence

from paceline import errors
from paceline.cli.parsing.options import Flags, int_option, runs_root_directory
from paceline.core.launcher.control_socket import send_control_request
from paceline.errors import HostError
from paceline.protocol.messages import ScaleRequest, ScaleResponse
from paceline.report.run_directories import find_run


def scale_run(arguments: Sequence[str], flags: Flags) -> int:
    request = ScaleRequest(int_option(flags, "workers"), int_option(flags, "servers"))
    run = find_run(runs_root_directory(flags), next(iter(arguments), None))
    response = send_control_request(run.directory, request)
    if not isinstance(response, ScaleResponse):
        raise HostError(f"run {run.name!r} answers {type(response).__name__}")
    if response.error_class:
        option, _, value = response.fix.partition(" ")
        options = {option[2:]: value} if option in ("--workers", "--servers") else {}
        fix = "" if options else response.fix
        raise errors.error_class_by_name(response.error_class, HostError)(
            response.what, why=response.why, fix=fix, options=options
        )
    for line in response.output_lines:
        print(line)
    return 0
