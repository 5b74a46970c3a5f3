"""Runs a torchrun script as a paceline worker, in a process that torchrun has started.

    torchrun ... -m paceline.cli.torchrun_rank SCRIPT ARGS

The jobs of ``paceline export`` use this module. It joins the run as ``paceline.init`` does for other scripts. If the
script turns out to call ``paceline.init`` itself, all ranks end that run, and become ``python SCRIPT ARGS``.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NoReturn

from paceline.cli.commands.resume import is_resuming_wrap_run
from paceline.cli.parsing.options import env_var_name
from paceline.cli.parsing.script import resolve_new_run
from paceline.cli.terminal.output import print_error
from paceline.core.patches import patch_list
from paceline.core.process import process_context as contexts
from paceline.core.process.entrypoint import MODULE_FLAG, Script, find_command
from paceline.core.process.script_source import find_script_file
from paceline.errors import PacelineError, UsageError
from paceline.protocol.hosts.remote_messages import STOPPED_EXIT_CODE
from paceline.starters.torchrun import torchrun
from paceline.starters.torchrun.kind_agreement import broadcast_uses_wrap, end_run_to_use_wrap
from paceline.system.group_kill import keep_children_after_exit


def _exec_script(program: Script, directory: str, environment: Mapping[str, str]) -> NoReturn:
    """Replaces this process with the one that ``torchrun SCRIPT ARGS`` starts."""
    for child in multiprocessing.active_children():
        child.kill()
    sys.stdout.flush()
    sys.stderr.flush()
    os.chdir(directory)
    keep_children_after_exit()  # or the closing of its sockets at exec would kill this process too
    python = [] if find_command(str(program.path)) else [sys.executable, "-u"]
    command = [*python, str(program.path), *program.args]
    os.execvpe(command[0], command, environment)


def main(arguments: Sequence[str]) -> None:
    """Runs the script as a worker. ``arguments``: the script and its arguments. All nodes must have the same number of
    ranks."""
    del sys.path[0]  # removes the working directory, which ``python SCRIPT`` would not put on the path
    try:
        settings, program = resolve_new_run(arguments, {}, accepts_auto=True)
        script = str(program.path)
        # The coordinator gets the script from ``sys.argv``, and the options from the environment.
        argv = [str(find_script_file(program)), *program.args[script == MODULE_FLAG :]]
        patch_list.SCRIPT_ARGUMENTS.replace("argv", argv)
        exec_script = partial(_exec_script, program, os.getcwd(), dict(os.environ))
        kind = str(settings.values.get("script_kind", "ddp"))
        # With "spawn" only rank 0 runs the script, so the other ranks would never reach ``paceline.init``.
        is_correctable = not settings.is_set_by_user("script_kind") and kind != "spawn"
        saved_program = Script(Path(argv[0]).resolve(), tuple(argv[1:]))
        if broadcast_uses_wrap(lambda: kind == "wrap" or is_resuming_wrap_run(settings, saved_program)):
            exec_script()
        os.environ[env_var_name("script_kind")] = kind
        # The option tells the coordinator that the ranks correct a wrong kind.
        contexts.ray_assigned_role = torchrun.join_torchrun_job({"script_kind": kind} if is_correctable else {})
    except PacelineError as error:
        print_error(error, sys.stderr)
        sys.exit(error.exit_code)
    ranks_per_node = int(os.environ["LOCAL_WORLD_SIZE"])
    host_by_rank = [str(rank // ranks_per_node) for rank in range(int(os.environ["WORLD_SIZE"]))]
    try:
        from paceline.run.ddp_script import run_script  # late: a script with ``run.wrap`` does not need it

        run_script(script, program.args, int(os.environ["LOCAL_RANK"]), host_by_rank)
    except UsageError as error:
        if not (is_correctable and error is contexts.refused_init_error):
            raise
        if end_run_to_use_wrap(error):
            exec_script()
        sys.exit(STOPPED_EXIT_CODE)
    except SystemExit as request:
        # Without this report, the coordinator would treat the script as finished.
        if request.code not in (None, 0, STOPPED_EXIT_CODE) and torchrun.joined_run is not None:
            torchrun.joined_run.exit_handler.report_error_to_coordinator(request)
        raise


if __name__ == "__main__":
    main(sys.argv[1:])
