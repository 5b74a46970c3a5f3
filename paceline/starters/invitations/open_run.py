"""The side of ``paceline run --open``: publishes what the run offers, waits for machines, and watches revocations."""

from __future__ import annotations

import math
import platform
import shlex
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from paceline.core.process.entrypoint import Script
from paceline.core.process.process_config import decode_job
from paceline.errors import Interrupted, format_warning
from paceline.network.shared_port import split_host_and_port
from paceline.protocol.hosts.cluster_membership import ActivateMember, RenumberRanks
from paceline.protocol.hosts.member_table import Member
from paceline.starters.agent.agent_config import AgentConfig, has_embedding_servers
from paceline.starters.agent.cluster_monitor import ClusterMonitor
from paceline.starters.invitations.invitation_file import InvitationFile
from paceline.starters.invitations.join_listener import EMBEDDINGS_REASON
from paceline.starters.invitations.join_messages import RunOffer
from paceline.starters.invitations.requirements import find_requirements
from paceline.starters.launcher_client import LauncherClient

_EMBEDDING_CHECK_INTERVAL_S = 2.0


class OpenRun:
    """``modules``: those that the script imports. ``files``: lines that list what a machine gets. Raises HostError."""

    def __init__(self, config: AgentConfig, modules: Sequence[str], files: Sequence[str]) -> None:
        self._config = config
        self._job = decode_job(config.encoded_job)
        self._file = InvitationFile(config.run_directory)
        self._next_embedding_check_s = 0.0
        offer = RunOffer(
            platform.node(),
            config.run_directory.name,
            shlex.join(Script(Path(config.machine.script), config.machine.args).plain_command),
            find_requirements(modules),
            tuple(files),
            tuple(config.variables or ()),
        )
        assert config.member.address is not None
        self._file.announce_session(*split_host_and_port(config.member.address[0], self._job.port), offer)

    @property
    def has_revoked_member(self) -> bool:
        """True if a revoked machine has the job key."""
        issued = self._file.read().issued
        return any(each.is_revoked and each.last_session_id == self._config.session_id for each in issued)

    def wait_for_hosts(self, cluster: ClusterMonitor, log: Callable[[str], None]) -> None:
        """Blocks until ``--min-hosts`` machines are connected, so that all start together. Raises Interrupted."""
        needed = self._job.min_hosts or 1
        launcher = LauncherClient()
        num_logged = 0

        def list_connected() -> list[Member]:
            return [member for member in cluster.table.members if member.is_connected and member.is_staying]

        def are_enough() -> bool:
            nonlocal num_logged
            names = [member.name for member in list_connected()]
            if len(names) != num_logged:
                num_logged = len(names)
                text = f"{len(names)} of {needed} machines are connected: {', '.join(names)}"
                log(f"{text}; waiting (--min-hosts)" if len(names) < needed else text)
            return len(names) >= needed

        if needed == 1:
            return
        try:
            cluster.wait_until(are_enough, launcher)
            for member in list_connected():
                cluster.send(ActivateMember(member.id))
            cluster.send(RenumberRanks(tuple(member.id for member in list_connected())))
            cluster.wait_until(lambda: cluster.is_table_current, launcher)
        except KeyboardInterrupt:
            raise Interrupted.during("waiting for machines") from None
        if cluster.should_stop_training:
            raise Interrupted("stopped")

    def warn_of_embeddings(self, launcher: LauncherClient) -> None:
        if time.monotonic() < self._next_embedding_check_s:
            return
        self._next_embedding_check_s = time.monotonic() + _EMBEDDING_CHECK_INTERVAL_S
        if has_embedding_servers(self._config.run_directory):
            self._next_embedding_check_s = math.inf
            launcher.notify_user(format_warning(EMBEDDINGS_REASON, fix="name all machines at the start: --hosts"))
