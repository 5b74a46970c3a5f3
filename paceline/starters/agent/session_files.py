"""Records in an agent's directory when the machine joined the run, and when it took over."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from paceline.events import Summary, read_records
from paceline.run_lock import agent_directory

_SESSION_FILE = "session"  # in each agent's directory: the session ID, which is new after each resume
# File in an agent's directory, created when the agent first takes over in the current session.
_TAKEOVER_FILE = "takeover"


def record_session(directory: Path, session_id: str) -> None:
    """Saves in an agent's directory which session it belongs to. Ignores errors."""
    if session_start_ns(directory, session_id) is None:
        with suppress(OSError):
            (directory / _TAKEOVER_FILE).unlink(missing_ok=True)
            (directory / _SESSION_FILE).write_text(session_id, encoding="utf-8")


def session_start_ns(directory: Path, session_id: str) -> int | None:
    """Returns when the agent of ``directory`` joined this session; None if it has not."""
    path = directory / _SESSION_FILE
    with suppress(OSError, ValueError):
        return path.stat().st_mtime_ns if path.read_text(encoding="utf-8") == session_id else None
    return None


def has_session_finished(run_directory: Path, host: int, session_id: str) -> bool:
    """True if this machine has a summary of the finished run that is newer than the run's last start or resume."""
    start_ns = session_start_ns(agent_directory(run_directory, host), session_id)
    path = run_directory / "summary.json"
    with suppress(OSError):
        is_current = start_ns is not None and start_ns <= path.stat().st_mtime_ns
        return is_current and any(summary.status == "done" for summary in read_records(path, Summary))
    return False


def record_takeover(directory: Path) -> None:
    with suppress(OSError):
        (directory / _TAKEOVER_FILE).touch(exist_ok=False)


def takeover_time_ns(directory: Path) -> int | None:
    """Returns when the agent of ``directory`` first took over in its session; None if it has not."""
    with suppress(OSError):
        return (directory / _TAKEOVER_FILE).stat().st_mtime_ns
    return None
