"""``paceline invite``: makes, lists and revokes the invitations of an open run."""

from __future__ import annotations

import secrets
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from paceline.cli.commands.remote_runs import hosts_to_ask, read_run_states, was_taken_over
from paceline.cli.commands.runs import not_running_error
from paceline.cli.commands.scale import move_run_back
from paceline.cli.parsing.options import Flags, runs_root_directory
from paceline.cli.terminal.formatting import format_duration
from paceline.config.values import parse_duration_s
from paceline.errors import HostError, PacelineError, UsageError
from paceline.network.job_key import KEY_BYTES, JobKey
from paceline.network.shared_port import join_host_and_port
from paceline.network.tls import hash_server_key
from paceline.protocol.hosts.invitations import Invitation, IssuedInvitation, format_invitation
from paceline.protocol.hosts.member_table import FIRST_HOST
from paceline.report.run_directories import find_run, is_running, list_runs, read_run_directory
from paceline.run_lock import agent_directory
from paceline.starters.agent.agent_config import has_embedding_servers, load_agent_config
from paceline.starters.invitations.invitation_file import InvitationFile, describe_key
from paceline.starters.invitations.join_listener import EMBEDDINGS_REASON

_DEFAULT_EXPIRY = "1h"
_POLL_INTERVAL_S = 0.2


def invite(arguments: Sequence[str], flags: Flags) -> int:
    if len(given := [f"--{name}" for name in ("list", "revoke", "expires") if name in flags]) > 1:
        raise UsageError(f"{given[0]} cannot be given with {given[1]}", fix="paceline invite --help")
    root = runs_root_directory(flags)
    directory = _find_open_run(root, next(iter(arguments), None))
    if flags.get("list"):
        return _list_invitations(directory)
    if "revoke" in flags:
        return _revoke(directory, flags["revoke"])
    if not (arguments or is_running(directory)):
        # The user means the newest run, even if only an older one was open.
        directory = _find_open_run(root, max(directory.name, *(run.name for run in list_runs(root)), ""))
    return _print_invitation(directory, flags.get("expires", _DEFAULT_EXPIRY))


def _find_open_run(root: Path, query: str | None) -> Path:
    """Also finds a run that waits for its machines, and so has no files yet."""
    opened = [path for path in root.glob("*/") if InvitationFile(path).path.exists()]
    opened.sort(key=lambda path: (is_running(path), path.name))
    named = [
        path for path in opened if query is None or path.resolve() in (Path(query).resolve(), (root / query).resolve())
    ]
    if named:
        return named[-1]
    directory = find_run(root, query).directory
    if not InvitationFile(directory).path.exists():
        if not is_running(directory):
            raise _ended_error(directory, ["--open"])
        why = "it was not started on this machine with --open"
        raise UsageError(f"run {directory.name!r} is not open", why=why, fix="paceline stop; paceline resume --open")
    return directory


def _ended_error(directory: Path, resume_options: Sequence[str] = ()) -> PacelineError:
    state = read_run_states([read_run_directory(directory)])[0]
    error = not_running_error(state, resume_options)
    if state.status == "done":
        error.why = "machines join a run while it trains; with --open --min-hosts 2, a new run waits for the second one"
    return error


def _print_invitation(directory: Path, expires: str) -> int:
    """Prints only the invitation to stdout, so that it can go to a file or a pipe."""
    if not (duration_s := parse_duration_s(expires)):
        raise UsageError(f"--expires is {expires!r}; it must be a time such as 30m or 24h", options={"expires": "24h"})
    if has_embedding_servers(directory):
        raise UsageError(EMBEDDINGS_REASON)
    if not is_running(directory):
        raise _ended_error(directory)
    secret = secrets.token_bytes(KEY_BYTES)
    record = IssuedInvitation(describe_key(JobKey(secret)), time.time() + duration_s)
    with InvitationFile(directory).edit() as invitations:
        invitations.issued.append(record)
    offer = invitations.offer
    print(
        f"Invitation {record.id} lets one machine join {directory.name} within {expires}.",
        "That machine is trusted like this one: it sees the data, and can run code on all machines of the run.",
        "It gets these files:",
        *offer.files,
        f"and the variables {', '.join(offer.variables)}." if offer.variables else "and no environment variables.",
        f"It must reach {join_host_and_port(invitations.host, invitations.port)}. Type paceline join there, and paste:",
        sep="\n",
        end="\n\n",
        file=sys.stderr,
        flush=True,
    )
    key_hash = hash_server_key(JobKey(invitations.inviter_secret))
    print(format_invitation(Invitation(invitations.host, invitations.port, key_hash, secret)))
    return 0


def _list_invitations(directory: Path) -> int:
    issued = InvitationFile(directory).read().issued
    for record in issued:
        print(f"{record.id}  {_describe_state(record)}")
    if not issued:
        print(f"run {directory.name} has no invitations")
    return 0


def _describe_state(record: IssuedInvitation) -> str:
    if record.machine_name:
        return f"used by {record.machine_name}{', revoked' * record.is_revoked}"
    if record.is_revoked:
        return "revoked"
    remaining_s = record.expiry_s - time.time()
    return f"unused, expires in {format_duration(remaining_s)}" if remaining_s > 0 else "expired"


def _revoke(directory: Path, name: str) -> int:
    """If the machine has the current job key, returns once the run has given that key up."""
    with InvitationFile(directory).edit() as invitations:
        record = next((each for each in invitations.issued if name and name in (each.id, each.machine_name)), None)
        if record is None:
            raise UsageError(
                f"run {directory.name!r} has no invitation or machine {name!r}", fix="paceline invite --list"
            )
        invitations.update(replace(record, is_revoked=True))
    print(f"invitation {record.id} is revoked", flush=True)

    def has_job_key() -> bool:
        config = load_agent_config(agent_directory(directory, FIRST_HOST))
        return config is not None and config.session_id == record.last_session_id

    if has_job_key() and is_running(directory):
        print(
            f"{record.machine_name} has the run's key, so the run restarts from a checkpoint with a new one", flush=True
        )
    while has_job_key() and is_running(directory):
        if (directory / "run.json").exists() and was_taken_over(run := read_run_directory(directory)):
            return move_run_back(run, str(run.read_setting("hosts")))
        time.sleep(_POLL_INTERVAL_S)
    if has_job_key() and hosts_to_ask(read_run_directory(directory)) is not None:
        what = f"if the run continues on another machine, {record.machine_name} still has its key"
        raise HostError(what, fix="paceline stop; paceline resume")
    return 0
