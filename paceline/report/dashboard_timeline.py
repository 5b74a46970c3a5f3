"""Turns the lines of events.jsonl into a timeline: when each worker and server started, trained and was down."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from paceline.errors import WARNING_PREFIX
from paceline.events import AutomaticCheckpoint, Epoch, LoggedEvent, Notice, RunInfo, Wrapped
from paceline.report.old_notices import has_subkind

_STATE_AFTER = {"died": "down", "move": "starting", "back": "training", "join": "training", "leave": ""}


class TimelineSpan(msgspec.Struct, frozen=True):
    """A process was "starting", "training" or "down" during ``[start_s, stop_s)``."""

    role: str
    rank: int
    state: str
    start_s: float
    stop_s: float


def build_timeline(
    events: Sequence[LoggedEvent], info: RunInfo | None, last_step_s: float
) -> tuple[list[TimelineSpan], list[Notice]]:
    """Returns the spans of all processes, and the notices in order of time.

    A restart sets the run's clock back to its checkpoint. Notices logged between the checkpoint and the restart are
    shown at the time of the restart. Notices of restarts, takeovers and warnings get the kinds "restart", "takeover"
    and "warning".
    """
    launches = list(_split_at_restarts(map(_checkpoint_as_notice, events)))
    starts_s = [launch[0].time_s if launch and _is_resume(launch[0]) else 0.0 for launch in launches]
    spans = list[TimelineSpan]()
    notices = list[Notice]()
    for index, (launch, start_s) in enumerate(zip(launches, starts_s, strict=True)):
        stop_s = min(starts_s[index + 1 :], default=max([last_step_s, *(event.time_s for event in launch)]))
        spans += _launch_spans(launch, info, start_s, stop_s)
        notices += (
            msgspec.structs.replace(event, time_s=min(event.time_s, stop_s), kind=_display_kind(event))
            for event in launch
            if isinstance(event, Notice)
        )
    return [span for span in spans if span.state and span.start_s < span.stop_s], notices


def _checkpoint_as_notice(event: LoggedEvent) -> LoggedEvent:
    if isinstance(event, AutomaticCheckpoint):
        return Notice(event.time_s, "checkpoint", f"checkpoint of step {event.step} saved")
    return event


def _split_at_restarts(events: Iterable[LoggedEvent]) -> Iterator[list[LoggedEvent]]:
    launch = list[LoggedEvent]()
    for event in events:
        # A restart without a checkpoint logs no notice, so detect it by the clock going back. Skip --copy-to's notices
        # in this check, since they carry the time of an earlier step.
        has_exact_time = not (isinstance(event, Notice) and event.kind in ("store", "alarm"))
        if launch and (_is_resume(event) or (has_exact_time and event.time_s < launch[-1].time_s)):
            yield launch
            launch = []
        launch.append(event)
    yield launch


def _is_resume(event: LoggedEvent) -> bool:
    return isinstance(event, Notice) and has_subkind(event, "restart")


def _display_kind(notice: Notice) -> str:
    if notice.text.startswith(WARNING_PREFIX):
        return "warning"
    if has_subkind(notice, "takeover"):
        return "takeover"
    return "restart" if _is_resume(notice) else notice.kind


def _launch_spans(
    launch: Sequence[LoggedEvent], info: RunInfo | None, start_s: float, stop_s: float
) -> Iterator[TimelineSpan]:
    epoch = next((event for event in launch if isinstance(event, Epoch)), None)
    first_batch = epoch or next((event for event in launch if isinstance(event, Wrapped)), None)
    training_s = first_batch.time_s if first_batch else stop_s if info and info.status == "starting" else start_s
    # Prefer the epoch's worker count: run.json has only the latest count. Up to version 0.2, epochs recorded no count.
    num_recorded = epoch.workers if epoch else 0
    counts = {"worker": num_recorded or (info.workers if info else 0), "server": info.servers if info else 0}
    changes: dict[tuple[str, int], list[Notice]] = {(role, rank): [] for role in counts for rank in range(counts[role])}
    for event in launch:
        if isinstance(event, Notice) and event.kind in _STATE_AFTER and event.role in counts and event.rank is not None:
            changes.setdefault((event.role, event.rank), []).append(event)
    for (role, rank), notices in changes.items():
        is_added = bool(notices) and notices[0].kind == "join"
        is_added |= role == "worker" and 0 < num_recorded <= rank
        states = [] if is_added else [(start_s, "starting")]
        if not is_added and not (notices and notices[0].time_s < training_s):
            states.append((training_s, "training"))
        for notice in notices:
            # Skip the death of a server that is replaced: no later notice would end its "down" span.
            if not has_subkind(notice, "server_replaced"):
                states.append((notice.time_s, _STATE_AFTER[notice.kind]))
        for (time_s, state), (next_s, _) in zip(states, [*states[1:], (stop_s, "")], strict=False):
            yield TimelineSpan(role, rank, state, time_s, min(next_s, stop_s))
