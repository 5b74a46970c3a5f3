"""Parses settings that are written as text, such as ``pipeline:2:8``, ``own:2`` and ``5m``."""

from __future__ import annotations

from paceline.errors import UsageError
from paceline.paces import require

MAX_SERVERS = 64
MAX_STAGES = 64
_ADAPTED = ("workers", "servers", "pace")
_TIMES_S = {"s": 1, "m": 60, "h": 3600}


def parse_layout(text: str) -> tuple[int, int]:
    """Parses ``--layout`` into (pipeline stages per worker, micro-batches): ``"pipeline:2:8"`` -> (2, 8).

    ``"none"`` -> (1, 1). ``"pipeline:2"`` -> (2, 0), where 0 means that paceline chooses the number of micro-batches
    when it sees the first batch. Raises UsageError.
    """
    word, *numbers = str(text).strip().lower().split(":")
    if word == "none" and not numbers:
        return 1, 1
    why = "pipeline:S spreads each worker's layers over S processes; pipeline:S:M cuts batches into M parts"
    if word in ("tensor", "fsdp", "zero"):
        why = "on CPUs it is slower than one process: workers of one machine share parameters anyway"
    are_numbers = all(number.isascii() and number.isdigit() for number in numbers)
    is_pipeline = word == "pipeline" and len(numbers) in (1, 2) and are_numbers
    require(is_pipeline, "layout", text, "none or pipeline:S", "pipeline:2", why=why)
    stages, *parts = map(int, numbers)
    if not 2 <= stages <= MAX_STAGES or not all(1 <= number <= MAX_STAGES for number in parts):
        what = f"layout {text!r} must have 2 to {MAX_STAGES} processes, and 1 to {MAX_STAGES} micro-batches"
        raise UsageError(what, options={"layout": "none" if stages < 2 else "pipeline:2"})
    return stages, parts[0] if parts else 0


def parse_server_hosts(text: str) -> int:
    """Parses ``--server-hosts own:N`` and returns N, the number of machines that run only parameter servers. Raises
    UsageError."""
    word, colon, number = text.strip().lower().partition(":")
    counts = [str(count) for count in range(1, MAX_SERVERS + 1)]
    why = f"own:N gives the servers N machines without workers, 1 to {MAX_SERVERS}; own gives them one"
    meant = int(word) if word in counts and not colon else "own"
    is_own = word == "own" and (not colon or number in counts)
    require(is_own, "server-hosts", text, "a whole number, own or own:N", meant, why=why)
    return int(number or 1)


def parse_adapt(text: str) -> dict[str, int]:
    """Parses ``--adapt``: the settings that may change during a run, each with its upper limit or 0 for none.

    ``"workers:8,pace"`` -> {"workers": 8, "pace": 0}. Raises UsageError.
    """
    found = dict[str, int]()
    for one in filter(None, map(str.strip, text.split(","))):
        name, colon, most = one.partition(":")
        is_right = name in _ADAPTED and (not colon or (most.isascii() and most.isdigit() and int(most) > 0))
        require(is_right, "adapt", text, "workers, servers or pace, or several: workers:8,pace", "workers:8")
        found[name] = int(most or 0)
    return found


def seconds_of(text: str) -> float:
    """Converts "30s", "5m" or "2h" to seconds. Returns 0 for anything else."""
    number, unit = text[:-1], text[-1:]
    is_whole = number.isascii() and number.isdigit()
    return float(int(number) * _TIMES_S.get(unit, 0)) if is_whole and len(number) < 10 else 0.0
