"""Measures the CPU time of ``make test``, and divides it by that of ``python -c "import torch"``.

    python -m benchmarks.suite_cost [TARGET]

The import is timed before and after the tests. All processes count, also orphans whose parent a test has killed.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median

from paceline.system.system_calls import libc

_IMPORTS = 5  # before the tests, and again after them
_PR_SET_CHILD_SUBREAPER = 36


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("target", nargs="?", default="test", help="the target of make (default test)")
    target = parser.parse_args(argv).target
    libc().prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # as in the Makefile
    import_torch = [sys.executable, "-c", "import torch"]
    _run(import_torch)  # may compile torch's modules
    imports_s = [_run(import_torch)[1] for _ in range(_IMPORTS)]
    begun_s = time.monotonic()
    code, tests_s = _run(["make", "--no-print-directory", "-C", str(Path(__file__).resolve().parents[1]), target])
    wall_s = time.monotonic() - begun_s
    imports_s += [_run(import_torch)[1] for _ in range(_IMPORTS)]
    unit_s, least_s, max_s = median(imports_s), min(imports_s), max(imports_s)
    print(f"import torch: {unit_s:.2f} s of CPU ({least_s:.2f} to {max_s:.2f})")
    print(f"make {target}: {tests_s:.0f} s of CPU in {wall_s:.0f} s")
    print(f"ratio: {tests_s / unit_s:.0f} ({tests_s / max_s:.0f} to {tests_s / least_s:.0f})")
    return code


def _run(command: Sequence[str]) -> tuple[int, float]:
    """Returns the command's exit code, and the CPU time of all its processes that have ended when it ends."""
    process, cpu_s = subprocess.Popen(command), 0.0
    with suppress(ChildProcessError):
        while True:
            pid, status, usage = os.wait4(-1, 0 if process.returncode is None else os.WNOHANG)
            if not pid:
                break
            cpu_s += usage.ru_utime + usage.ru_stime
            if pid == process.pid:
                process.returncode = os.waitstatus_to_exitcode(status)
    return process.returncode, cpu_s


if __name__ == "__main__":
    sys.exit(main())
