"""Starts a run on this host. With ``--local-parties``, also starts one process for each named data table, which
trains that table's sub-model."""

from __future__ import annotations

from functools import partial

from paceline.core.launcher.run_local import run_local
from paceline.extensions.columns.party_endpoints import create_party_roles

launch_locally = partial(run_local, roles=create_party_roles)
