"""Notices of old runs are recognized by their text, and those of new runs only by their ``subkind``."""

from __future__ import annotations

from pathlib import Path

import pytest

from paceline.events import KIND_BY_SUBKIND, Notice, read_records
from paceline.report.old_notices import has_subkind

RELEASED_RUNS = Path(__file__).parents[2] / "process" / "released"
RELEASED_TEXTS = {
    "restart": "continues from the checkpoint of step 1,200",
    "takeover": "a is lost; b continues from the checkpoint of step 8 with 2 workers",
    "server_replaced": "server 0 (pid 7) was killed by SIGKILL; another takes its place",
    "unwrapped": "warning: the script never called run.wrap, so each worker trains a model of its own",
    "not_compared": "first step not compared: the run is resumed",
}


def subkinds(notice: Notice) -> list[str]:
    return [subkind for subkind in KIND_BY_SUBKIND if has_subkind(notice, subkind)]


def test_stored_runs_of_releases_show_their_restarts() -> None:
    found = [
        (path.parent.name, subkind)
        for release in ("0.2", "format1")
        for path in (RELEASED_RUNS / release).rglob("events.jsonl")
        for notice in read_records(path, Notice)
        for subkind in subkinds(notice)
    ]
    assert found == [("lost_worker", "restart")] * 2


@pytest.mark.parametrize("subkind", RELEASED_TEXTS)
def test_text_decides_only_in_old_runs(subkind: str) -> None:
    kind = KIND_BY_SUBKIND[subkind]
    assert subkinds(Notice(1.0, kind, RELEASED_TEXTS[subkind])) == [subkind]
    assert subkinds(Notice(1.0, kind, RELEASED_TEXTS[subkind], subkind="")) == []
    assert subkinds(Notice(1.0, kind, "other words", subkind=subkind)) == [subkind]


def test_replaced_worker_is_not_replaced_server() -> None:
    assert subkinds(Notice(1.0, "died", "worker 1 has ended; another takes its place", "worker", 1)) == []
