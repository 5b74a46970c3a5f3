"""``paceline join``: adds this machine to a vertical federated learning run that another data owner has started. This
machine's data table is never sent."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NoReturn

from paceline.cli.parsing.options import Flags, run_directory
from paceline.errors import UsageError

_PATIENCE_S = 60.0  # how long to try to connect to the other data owner's run


def join_run(arguments: Sequence[str], flags: Flags) -> NoReturn:
    """Runs ``paceline join``. The script's call of ``run.columns`` trains until the other data owner's run ends, and
    then this process exits."""
    (address, script, *args), directory = arguments, run_directory(flags)
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 2**16:
        raise UsageError(
            f"{address!r} is not HOST:PORT",
            why="the other data owner's run prints the whole paceline join command, with the address",
            fix="paceline join airline.example:29800 --key weather.key SCRIPT",
        )
    if not Path(script).exists():
        raise UsageError(f"script {script!r} does not exist")
    from paceline.core.data.seeds import seed_all
    from paceline.core.launcher.forked_process import end_of_program
    from paceline.core.process import main_module
    from paceline.extensions.columns.columns_module import say
    from paceline.extensions.columns.owner_secret import own_secret
    from paceline.extensions.columns.party_channels import EncryptedLinks
    from paceline.extensions.columns.run_columns import PartyRuntime
    from paceline.network.job_key import read_job_key
    from paceline.run.initialization import take_role

    secret = own_secret(directory / "joined")
    runtime = PartyRuntime(
        name="",
        way=EncryptedLinks(read_job_key(flags["key"])),
        address=(host.strip("[]"), int(port)),
        directory=directory / "joined",
        seed=int.from_bytes(sha256(b"seed" + secret).digest()[:4], "little"),  # numpy's seeds have 32 bits
        patience_s=_PATIENCE_S,
        secret=secret,
        tell=say,
    )
    take_role(runtime)
    seed_all(runtime.seed)  # the other data owner cannot guess this seed, and so cannot compute our initial weights
    try:
        main_module.run(script, tuple(args))
    except SystemExit as end:
        if end.code not in (None, 0):
            raise
        end_of_program()
        with suppress(OSError):  # the program that read stdout has exited
            sys.stdout.flush()
        os._exit(0)  # skips Python's cleanup of torch and pandas, which can take seconds
    raise UsageError(f"{script} has no run.columns", fix='run.columns("weather", build), after paceline.init()')
