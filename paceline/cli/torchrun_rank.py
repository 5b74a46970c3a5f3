"""Runs a torchrun script as a paceline worker, in a process that torchrun has started.

    torchrun ... -m paceline.cli.torchrun_rank SCRIPT ARGS

The jobs of ``paceline export`` use this module. It joins the run as ``paceline.init`` does for other scripts.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from paceline.cli.parsing.options import env_var_name
from paceline.cli.parsing.script import resolve_new_run
from paceline.cli.terminal.output import print_error
from paceline.core.patches import patch_list
from paceline.core.process import main_module
from paceline.core.process import process_context as contexts
from paceline.core.process.entrypoint import MODULE_FLAG
from paceline.core.process.script_source import find_script_file
from paceline.errors import PacelineError, ScriptError
from paceline.protocol.hosts.remote_messages import STOPPED_EXIT_CODE
from paceline.starters.torchrun.torchrun import join_torchrun_job


def main(arguments: Sequence[str]) -> None:
    """Runs the script as a worker. ``arguments``: the script and its arguments. All nodes must have the same number of
    ranks."""
    del sys.path[0]  # removes the working directory, which ``python SCRIPT`` would not put on the path
    try:
        settings, program = resolve_new_run(arguments, {})
        script = str(program.path)
        # The coordinator gets the script from ``sys.argv``, and the options from the environment.
        argv = [str(find_script_file(program)), *program.args[script == MODULE_FLAG :]]
        patch_list.SCRIPT_ARGUMENTS.replace("argv", argv)
        os.environ[env_var_name("script_kind")] = str(settings.values.get("script_kind", "ddp"))
        contexts.ray_assigned_role = join_torchrun_job({})
    except PacelineError as error:
        print_error(error, sys.stderr)
        sys.exit(error.exit_code)
    ranks_per_node = int(os.environ["LOCAL_WORLD_SIZE"])
    host_by_rank = [str(rank // ranks_per_node) for rank in range(int(os.environ["WORLD_SIZE"]))]
    rank = os.environ["RANK"]
    try:
        main_module.run_ddp_script(script, program.args, int(os.environ["LOCAL_RANK"]), host_by_rank)
    except SystemExit as request:
        if request.code in (None, 0, STOPPED_EXIT_CODE):
            raise
        # Raise an error, because only exceptions are reported to the coordinator. Without one, it would treat the
        # script as finished.
        raise ScriptError(f"worker {rank}: the script exited with {request.code!r}") from None


if __name__ == "__main__":
    main(sys.argv[1:])
