"""Starts a run on this host. With ``--local-parties``, also starts a process for each party of vertical federated
learning. A party trains the sub-model of one data table."""

from __future__ import annotations

from functools import partial

from paceline.core.launcher.run_local import run_local
from paceline.extensions.columns.party_endpoints import reserve_party_ports_and_roles
from paceline.starters.entry_points import ENTRY_POINTS

launch_locally = partial(run_local, entry_points=ENTRY_POINTS, roles=reserve_party_ports_and_roles)
