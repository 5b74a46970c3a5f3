"""Commands and variables that start a Ray cluster on virtual hosts."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from pathlib import Path

from tests.support.hosts.namespaces import Host

NODE_STARTED_TEXT = "Ray runtime started"
_START = "-m", "ray.scripts.scripts", "start", "--block", "--num-cpus", "1", "--disable-usage-stats"


def offline_variables(home: Path) -> dict[str, str]:
    """Prepares ``home``, and returns variables that keep Ray from contacting other machines.

    The head node of Ray 2.60 asks the clouds' metadata servers where it runs, even with usage statistics off, unless
    ~/ray_bootstrap_config.yaml exists.
    """
    home.mkdir(exist_ok=True)
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    # At the default niceness of 15, other processes would starve Ray's workers.
    return {"HOME": str(home), "RAY_USAGE_STATS_ENABLED": "0", "RAY_worker_niceness": "0"}


def token_variables() -> dict[str, str]:
    """Without these, the head node of Ray 2.60 requires a token if ~/.ray has one, and the other nodes send none."""
    return {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}


def node_arguments(host: Host, head: Host, short_directory: str) -> tuple[str, ...]:
    """Returns Python's arguments for a node. The paths of Ray's sockets must be short."""
    as_head = "--head", "--include-dashboard", "false", "--temp-dir", short_directory
    role = as_head if host is head else ("--address", f"{head.address}:6379")
    return *_START, "--node-ip-address", host.address, "--object-store-memory", "80000000", *role


def run_arguments(hosts: Sequence[Host]) -> tuple[str, ...]:
    """Returns Python's first arguments for a run with a worker on each host."""
    address = f"{hosts[0].address}:6379"
    return "-m", "paceline", "run", "--engine", "ray", "--ray-address", address, "--workers", str(len(hosts))
