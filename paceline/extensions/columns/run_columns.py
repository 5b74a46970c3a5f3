"""Implements ``run.columns`` in a process that reads the table: a worker, or the table's own process."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from zlib import crc32

import torch
from torch import Tensor, nn

from paceline.core.data.seeds import seed_all
from paceline.core.launcher.forked_process import ForkArguments, run_program
from paceline.core.process.context import Context
from paceline.core.process.entrypoint import PARTIES
from paceline.core.process.table_scalings import SavedScaling, of_columns
from paceline.errors import ConfigError, UsageError
from paceline.extensions.columns.party_endpoints import endpoints_in

if TYPE_CHECKING:
    from paceline.extensions.columns.columns_module import Columns
    from paceline.extensions.columns.party_channels import PartyNetwork

Build = Callable[[], "Columns"]


def check_is_function(name: str, build: object) -> None:
    """Raises UsageError if the script passed a module to ``run.columns`` instead of the function that builds it.
    Building the module in the script would read the table in every process."""
    if isinstance(build, nn.Module):
        raise UsageError(
            f"run.columns({name!r}, ...) got a module; it needs the function that returns it",
            why="build() would read the table in every process",
            fix=f"run.columns({name!r}, build), not build()",
        )


def build_columns(name: str, build: Build, scalings: Sequence[SavedScaling] | None = None) -> Columns:
    """Calls ``build`` with a random seed derived from the run's seed and ``name``, so that the sub-model has the same
    initial weights in every process. ``scalings``: how an earlier training scaled the table's columns, if that is
    known."""
    from paceline.extensions.columns.columns_module import Columns

    with torch.random.fork_rng(devices=()), of_columns(name, scalings) as made:
        torch.manual_seed((torch.initial_seed() ^ crc32(name.encode())) & (2**63 - 1))
        try:
            columns = build()
        except ConfigError as error:
            raise ConfigError(f"{name}: {error.what}", why=error.why, fix=error.fix) from None
    if not isinstance(columns, Columns):
        raise UsageError(
            f"run.columns({name!r}, ...) got a {type(columns).__name__} from its function",
            fix="return paceline.Columns(keys=..., features=..., net=...)",
        )
    columns.scalings = made
    return columns.named(name)


def take_part(forked: ForkArguments) -> None:
    """Entry point of the process that holds one table. Runs the user's script up to its ``run.columns`` call for that
    table; that call then serves the workers. Raises UsageError if the script has no such call."""
    seed_all(forked.context.job.seed)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    try:
        run_program(forked)
    except SystemExit as end:
        if end.code in (None, 0):
            return
        raise
    name = endpoints_in(forked.context.roles)[forked.context.rank].name
    raise UsageError(
        f"the script has no run.columns({name!r}, ...)", why=f"{name} is a party of this run (--local-parties)"
    )


@dataclass(frozen=True)
class PartyRuntime:
    name: str  # the table's name; "" to take the name from the script's first ``run.columns``
    way: PartyNetwork
    address: tuple[str, int]  # where worker 0 listens
    directory: Path  # where this process saves its state
    seed: int
    patience_s: float  # seconds to keep trying to connect to a worker
    secret: bytes  # secret key that row IDs and file IDs are derived from; empty if table and workers have one owner
    tell: Callable[[str], None]
    passed: list[str] = field(default_factory=list)  # the names that the script has passed to ``run.columns`` so far
    began_s: float = field(default_factory=time.monotonic)  # when this process started, by ``time.monotonic``

    @staticmethod
    def of(context: Context) -> PartyRuntime:
        from paceline.extensions.columns.columns_module import say
        from paceline.extensions.columns.party_channels import way_of

        endpoint, job = endpoints_in(context.roles)[context.rank], context.job
        address, directory = (endpoint.host, endpoint.ports[0]), context.directory / PARTIES
        way = way_of(endpoint, context.rank)
        return PartyRuntime(endpoint.name, way, address, directory, job.seed, job.return_timeout, secret=b"", tell=say)

    def columns(self, name: str, build: Build) -> nn.Module:
        """Implements ``run.columns`` in a table's process. If ``name`` is this process's table, builds its module,
        serves the workers until all have left, and exits the process. For any other table, returns a placeholder."""
        from paceline.extensions.columns.party import Party
        from paceline.extensions.columns.party_process import PartyProcess

        self.passed.append(name)
        if self.name not in ("", name):
            return _Absent()
        columns = build_columns(name, build)
        start_s = time.monotonic() - self.began_s
        rebuild = partial(build_columns, name, build)
        party = Party(
            name, columns, self.directory / name, seed=self.seed, secret=self.secret, start_s=start_s, rebuild=rebuild
        )
        PartyProcess(party, self.way, self.address, self.tell, self.patience_s).run()
        sys.exit(0)


class _Absent(nn.Module):
    """A placeholder for the module of a table that another process has."""

    def rows(self, *keys: Any) -> Tensor:
        return torch.full((len(keys[0]),), -1)

    def forward(self, rows: Tensor) -> Tensor:
        raise ConfigError("the script must call run.columns for all tables before it calls the model")
