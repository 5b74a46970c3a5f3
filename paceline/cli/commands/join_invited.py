"""``paceline join`` without an address: shows what an invitation is for, asks, and trains until Ctrl-C or the end."""

from __future__ import annotations

import sys
import time
from contextlib import closing, suppress

from paceline.cli.commands.invitation_input import read_invitation
from paceline.cli.commands.join_cleanup import delete_run_files
from paceline.cli.commands.joined_machine import JoinedMachine
from paceline.cli.parsing.options import Flags, int_option
from paceline.core.launcher.interrupts import InterruptCounter
from paceline.errors import ConfigError, UsageError, format_names
from paceline.paces import MAX_WORKERS
from paceline.starters.agent.agent_config import AgentConfig
from paceline.starters.invitations.join_client import JoinClient, RunUnavailableError
from paceline.starters.invitations.join_messages import RunOffer
from paceline.starters.invitations.joined_agent import JoinedAgent
from paceline.starters.invitations.requirements import select_missing
from paceline.system import linux_features
from paceline.system.shell_words import join_words
from paceline.system.signals import handle_signals, list_stop_signals
from paceline.system.terminal_io import discard_input

_RETRY_INTERVAL_S = 2.0


def join_by_invitation(flags: Flags) -> int:
    num_workers = int_option(flags, "workers", 1)
    if not 1 <= num_workers <= MAX_WORKERS:
        raise UsageError(f"--workers is {num_workers}; it must be 1 to {MAX_WORKERS}", options={"workers": 1})
    linux_features.check_system()
    client = JoinClient(read_invitation(flags.get("invitation")))
    offer = client.get_offer()
    _print_offer(offer, client.address)
    _check_packages(offer)
    if not (flags.get("yes") or _confirm()):
        print("Nothing was run, and the invitation stays valid.")
        return 1
    client.accept_invitation()
    with handle_signals(list_stop_signals(), InterruptCounter().raise_on_new_stop_signal):
        with suppress(KeyboardInterrupt):
            config = _train_until_done(client, num_workers)
            client.delete_machine_key()
            if not flags.get("keep_files"):
                _clean_up_after_run(config)
            return 0
        with suppress(OSError):  # the terminal was closed
            print("This machine has left. To return, type paceline join, and paste the same invitation.")
            print("It keeps its copies of the data until then. To delete them: paceline clean --older-than 0")
    return 0


def _print_offer(offer: RunOffer, address: str) -> None:
    lines = [
        f"{offer.host_name} ({address}) invites this machine to the run {offer.run_name}:",
        f"  {offer.command}",
        "The run's machines can then run any code here, with your user's rights.",
    ]
    print(*map(_escape_control_characters, lines), sep="\n", flush=True)


def _escape_control_characters(text: str) -> str:
    """Also escapes line breaks and marks of direction, which could hide a part of the command."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def _check_packages(offer: RunOffer) -> None:
    if missing := select_missing(offer.requirement_by_module):
        requirements = " ".join(missing.values()).split()
        unpublished = [module for module, requirement in missing.items() if not requirement]
        fixes = [join_words([sys.executable, "-m", "pip", "install", *requirements])] if requirements else []
        fixes += [f"copy {format_names(unpublished)} from {offer.host_name}"] if unpublished else []
        raise ConfigError(
            f"this Python lacks {format_names(missing)}, which the script imports; the invitation stays valid",
            fix=_escape_control_characters("; ".join(fixes)),
        )


def _confirm() -> bool:
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise UsageError("nothing was run", why="there is no terminal on which to ask you", options={"yes": True})
    discard_input(sys.stdin.fileno())  # only what is typed after the question may answer it
    with suppress(EOFError):
        return input("Join? [y/N] ").strip().lower() in ("y", "yes")
    return False


def _train_until_done(client: JoinClient, num_workers: int) -> AgentConfig:
    """Joins again after each stop, failure or restart of the run. Returns the settings of this machine's last agent."""
    last_reason = ""
    while True:
        try:
            with closing(JoinedAgent(client.get_ticket(num_workers))) as agent:
                last_reason = ""
                if JoinedMachine(agent, client).follow():
                    return agent.config
        except RunUnavailableError as error:
            if (reason := error.what.partition(": ")[0]) != last_reason:
                last_reason = reason
                print(f"{reason}; this machine waits until the run is reachable or resumed. Ctrl-C leaves", flush=True)
        time.sleep(_RETRY_INTERVAL_S)


def _clean_up_after_run(config: AgentConfig) -> None:
    if kept := delete_run_files(config):
        names = _escape_control_characters(format_names(kept))
        print(f"These files stay here, since they may be the only copy, or are still needed: {names}")
        print("To delete them: paceline clean --older-than 0")
    else:
        print("This machine keeps none of the run's data and logs.")
