"""Runs one script under paceline and under torchrun, compares the outcomes, and keeps the directories.

    python -m tests.support.ddp "ddp_loop.py --accumulate 2" --faults 1:backward:17 --checkpoint-every 5

Options that are not listed here go to `paceline run`.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from contextlib import closing
from pathlib import Path

from tests.support.ddp import commands
from tests.support.ddp.outcomes import assert_close
from tests.support.paths import ROOT
from tests.support.processes.runner import Runner


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("command", help="a script of tests/support/ddp/scripts, and its arguments")
    parser.add_argument("--faults", default="", help="RANK:PLACE:STEP,...")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--torchrun-twice", action="store_true", help="check that the oracle repeats its outcome")
    args, options = parser.parse_known_args()
    os.environ.update(OMP_NUM_THREADS="1", PYTHONPATH=str(ROOT))
    cache = Path(tempfile.gettempdir()) / f"paceline-ddp-{os.getuid()}"
    expected = commands.cached_torchrun(cache, args.command, args.workers)
    directory = Path(tempfile.mkdtemp(prefix="case-", dir=cache))
    print(f"running in {directory}", flush=True)
    if args.torchrun_twice:
        assert_close(commands.run_torchrun(directory, args.command, args.workers), expected)
    else:
        with closing(Runner(directory, commands.TIMEOUT_S)) as runner:
            running = commands.start_paceline(
                runner, args.command, *options, faults=args.faults, num_ranks=args.workers
            )
            ended = running.end()
        print(ended.out, ended.err, sep="")
        commands.assert_matches_torchrun(ended, expected, args.faults)
    print("same outcome as under torchrun")


main()
