"""``paceline scale``: adds or removes workers, parameter servers and machines during a run."""

from __future__ import annotations

from collections.abc import Sequence

from paceline import errors
from paceline.cli.commands.resume import check_working_directory
from paceline.cli.commands.run import create_ssh_runner
from paceline.cli.parsing.options import Flags, int_option, resolve_options, runs_root_directory
from paceline.cli.parsing.script import resolve_script
from paceline.core.launcher.control_socket import send_control_request
from paceline.errors import HostError, UsageError
from paceline.protocol.messages import AnyMessage, ScaleRequest, ScaleResponse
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
        response = _change_hosts(run, str(flags["hosts"]))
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


def _change_hosts(run: RunDirectoryContents, hosts: str) -> AnyMessage:
    """Copies to the hosts what they lack while the run still trains, then asks the run to move."""
    if not is_running(run.directory):
        raise UsageError(f"run {run.name!r} is not going on", fix=f"paceline resume {run.name} --hosts {hosts}")
    settings = resolve_options({}, {}, str(run.directory / "config.toml"))
    job = move_job_to_hosts(settings.to_job(run.name), hosts)
    check_working_directory(run, settings.script, ["scale", "--hosts", hosts])
    create_ssh_runner(job, resolve_script((), settings)).sync_hosts(print)
    return request_new_hosts(run.directory, hosts)
