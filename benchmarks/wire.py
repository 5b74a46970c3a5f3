"""A link against the bare socket under it, on loopback: push and pull of one vector, plain and with TLS.

    python -m benchmarks.wire --rounds 15 --json

Two processes. One sends so many bytes and the other, when it has them all, as many back; what is reported is the time
of both. Link and bare socket take turns within a round, so that what disturbs the machine falls on both alike, and the
ratio is of the same round: median (lowest to highest). The bare socket is blocking, `sendall` and `recv_into`.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence

import msgspec

from benchmarks.workloads.push_pull import (
    PIECE_BYTES,
    Row,
    measured,
    rivals,
)

SIZES_MB = (1.0, 4.0, 25.0, 100.0)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=15, help="times each is measured (default 15)")
    parser.add_argument("--sizes", default=",".join(f"{size:g}" for size in SIZES_MB), help="MB, with commas")
    parser.add_argument("--piece-mb", type=float, default=PIECE_BYTES / 1e6, help="the link sends in pieces of so much")
    parser.add_argument("--plain", action="store_true", help="without TLS only")
    parser.add_argument("--json", action="store_true", help="JSON instead of a table")
    arguments = parser.parse_args(argv)
    sizes = [float(size) for size in arguments.sizes.split(",")]
    rows: list[Row] = []
    for secure in (False,) if arguments.plain else (False, True):
        with rivals(secure, int(max(sizes) * 1e6), int(arguments.piece_mb * 1e6)) as (link, bare):
            rows += [measured(size_mb, secure, link, bare, arguments.rounds) for size_mb in sizes]
    if arguments.json:
        print(json.dumps([msgspec.to_builtins(row) for row in rows], indent=2))
        return 0
    print(f"{'':14}{'link MB/s':>12}{'bare MB/s':>12}{'link / bare':>14}")
    for row in rows:
        named = f"{'TLS' if row.secure else 'plain'} {row.size_mb:g} MB"
        spread = f"{row.ratio:.2f} ({row.ratio_low:.2f} to {row.ratio_high:.2f})"
        print(f"{named:14}{row.link_mb_s:12,.0f}{row.bare_mb_s:12,.0f}   {spread}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
