"""Starts a run on this machine. With ``--local-parties``, also starts one process for each named data table, which
trains that table's sub-model."""

from __future__ import annotations

from functools import partial

from paceline.core.launcher.run_local import run_local
from paceline.extensions.columns.party_endpoints import with_parties

run_here = partial(run_local, roles=with_parties)
