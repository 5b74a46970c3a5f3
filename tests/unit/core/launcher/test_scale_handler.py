"""Claims about requests to change the number of servers or workers of a run on several hosts."""

from __future__ import annotations

import pytest

from paceline.config import Job
from paceline.core.launcher import scale_handler
from paceline.core.launcher.scale_handler import ScaleAnswers
from paceline.protocol.coordinator import Coordinator
from paceline.protocol.messages import Scale


@pytest.mark.parametrize("servers", [2, 3, 4])
def test_the_number_of_servers_on_several_hosts_cannot_change(servers: int) -> None:
    job = Job("a", servers=3, engine="ray", servers_apart=True, server_hosts=2)
    answer = ScaleAnswers(job, Coordinator(2, 3)).answer(Scale(servers=servers))
    assert (answer.kind, answer.told) == ("UsageError", ())
    assert answer.what == "the number of servers on 2 machines cannot change while the run goes on"
    assert answer.fix.endswith(f": paceline resume --servers {servers}")


def test_workers_may_join_and_leave_with_servers_on_several_hosts() -> None:
    job = Job("a", servers=3, engine="ray", servers_apart=True, server_hosts=2)
    answers = ScaleAnswers(job, Coordinator(2, 3))
    assert answers.answer(Scale(workers=3)).told[0] == "3 workers instead of 2"
    assert answers.answer(Scale()).told == ("the run has 2 workers and 3 servers",)


def test_workers_whose_layers_are_on_several_machines_stay_as_many() -> None:
    job = Job("a", engine="ray", layout="pipeline:2")
    answer = ScaleAnswers(job, Coordinator(2, 0)).answer(Scale(workers=3))
    assert (answer.kind, answer.what) == ("UsageError", "the number of workers of this run cannot change")
    assert answer.fix.endswith(": paceline resume --workers 3")


def test_a_worker_whose_gradients_stay_on_several_gpus_stays_alone() -> None:
    answers = ScaleAnswers(Job("a", workers=1, layout="pipeline:2"), Coordinator(1, 0))
    assert answers.answer(Scale(workers=2)).told[0] == "2 workers instead of 1"
    answers.groups = "nccl"
    assert answers.answer(Scale(workers=2)).fix.endswith(": paceline resume --workers 2")


def test_workers_that_use_nccl_need_a_gpu_each(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = ScaleAnswers(Job("a", workers=1), Coordinator(1, 0))
    monkeypatch.setattr(scale_handler, "count_gpus", lambda: 2)
    answers.groups = "nccl"
    assert answers.answer(Scale(workers=2)).told[0] == "2 workers instead of 1"
    assert answers.answer(Scale(workers=3)).why.endswith("needs a GPU for each worker; this run has 2")


@pytest.mark.parametrize(
    ("servers", "scale", "what"),
    [
        (1, Scale(workers=0), "workers is 0"),
        (1, Scale(workers=1), "--min-workers 2"),
        (1, Scale(servers=0), "servers is 0"),
        (0, Scale(servers=1), "no servers can be added"),
        (0, Scale(workers=2), ""),
        (1, Scale(workers=4, servers=2), ""),
    ],
)
def test_numbers_that_the_run_cannot_have_are_refused(servers: int, scale: Scale, what: str) -> None:
    job = Job("a", workers=3, servers=servers, min_workers=2)
    answer = ScaleAnswers(job, Coordinator(3, servers)).answer(scale)
    assert bool(answer.kind) == bool(what)
    assert what in answer.what


def test_with_batches_per_step_the_result_stays_and_an_audit_keeps_two_workers() -> None:
    answers = ScaleAnswers(Job("a", batches_per_step=4, audit=0.1), Coordinator(2, 0))
    assert answers.answer(Scale(workers=3)).told[-1] == "each step still has 4 batches, so the result stays the same"
    assert answers.answer(Scale(workers=1)).fix == "--workers 2"
