"""``paceline scale``: adds or removes workers, parameter servers and machines during a run."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from paceline import errors
from paceline.cli.commands.attach import stop_and_fetch_results
from paceline.cli.commands.remote_runs import hosts_to_ask, read_run_states, was_taken_over
from paceline.cli.commands.resume import check_working_directory, resume_run
from paceline.cli.commands.run import create_ssh_runner, set_assigned_variables
from paceline.cli.commands.runs import run_name_for_command_line
from paceline.cli.parsing.options import Flags, int_option, resolve_options, runs_root_directory
from paceline.cli.parsing.script import resolve_script
from paceline.cli.terminal.safe_stdio import ignore_stdio_write_errors
from paceline.config.forwarded_variables import format_export_command, missing_names
from paceline.core.launcher.control_socket import send_control_request
from paceline.errors import HostError, UsageError
from paceline.protocol.messages import ScaleRequest, ScaleResponse
from paceline.report.run_directories import RunDirectoryContents, find_run, is_running
from paceline.starters.ssh.scale_hosts import move_job_to_hosts, request_new_hosts


def scale_run(arguments: Sequence[str], flags: Flags) -> int:
    request = ScaleRequest(int_option(flags, "workers"), int_option(flags, "servers"))
    run = find_run(runs_root_directory(flags), next(iter(arguments), None))
    if flags.get("hosts") is None:
        response = send_control_request(run.directory, request)
    elif request != ScaleRequest():
        option = "workers" if request.workers is not None else "servers"
        why = "HOST:N in --hosts starts N workers on a machine" if option == "workers" else "change one after the other"
        raise UsageError(f"--{option} cannot be given with --hosts", why=why, options={option: None})
    else:
        hosts = str(flags["hosts"])
        _sync_new_hosts(run, hosts)
        if was_taken_over(run) or hosts_to_ask(run) is not None:
            return _move_run_back(run, hosts)
        response = request_new_hosts(run.directory, hosts)
    if not isinstance(response, ScaleResponse):
        raise HostError(f"run {run.name!r} answers {type(response).__name__}")
    if response.error_class:
        raise errors.error_class_by_name(response.error_class, HostError)(
            response.what, why=response.why, fix=response.fix, options=response.options
        )
    for line in response.output_lines:
        print(line)
    return 0


def _sync_new_hosts(run: RunDirectoryContents, hosts: str) -> None:
    """Copies the files that the run needs to the new hosts, while the run keeps training."""
    if not is_running(run.directory) and not (state := read_run_states([run])[0]).is_running_remotely:
        if state.status == "unknown":
            raise state.explain()
        command = "runs show" if state.status == "done" else f"resume --hosts {shlex.quote(hosts)}"
        fix = f"paceline {command} {run_name_for_command_line(run.directory)}"
        raise UsageError(f"run {run.name!r} is not going on", why=f"its status is {state.status}", fix=fix)
    settings = resolve_options({}, {}, str(run.directory / "config.toml"))
    job = move_job_to_hosts(settings.to_job(run.name), hosts)
    check_working_directory(run, settings.script, ["scale", "--hosts", hosts])
    set_assigned_variables(job)
    create_ssh_runner(job, resolve_script((), settings)).sync_hosts(print)


def _move_run_back(run: RunDirectoryContents, hosts: str) -> int:
    """Stops a run that another machine has taken over, and resumes it in this process. Adding hosts needs SSH access,
    which that machine lacks."""
    if names := missing_names(resolve_options({}, {}, str(run.directory / "config.toml")).values.get("env", ())):
        what = f"the run forwards {errors.format_names(names)}: not set in this shell"
        why = "the run was taken over, so this command would resume it with this shell's variables"
        raise UsageError(what, why=why, fix=format_export_command(names))
    ignore_stdio_write_errors()
    print(f"{run.name} was taken over. It saves a checkpoint, and this command continues it on {hosts}", flush=True)
    state = stop_and_fetch_results(run)
    if state.error is not None:
        raise state.explain()
    if state.status == "done":
        print(f"{run.name} has finished meanwhile")
        return 0
    return resume_run([str(run.directory)], {"hosts": hosts})
