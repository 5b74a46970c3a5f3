"""Claims about runs of real processes whose embeddings are on row servers."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.embeddings.scripts import FAULTS, ORACLE, TWINS, result
from tests.support.processes.runner import Runner

long = pytest.mark.long


@pytest.fixture(autouse=True)
def own_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [("--workers", "2", "--servers", "2"), pytest.param(("--workers", "3"), marks=long)]
)
def test_workers_train_as_one_process_with_a_sparse_embedding(runner: Runner, options: tuple[str, ...]) -> None:
    ended = runner.paceline("run", *options, ORACLE, "found.json")
    assert ended.code == 0, ended.out + ended.err
    found = json.loads((runner.folder / "found.json").read_text())
    assert len(found) == 9
    assert max(found.values()) < 1e-12, found
    assert "warning" not in ended.out + ended.err


@pytest.mark.parametrize(
    "pace", ["sync", *(pytest.param(one, marks=long) for one in ("async", "quorum:2", "bounded:2"))]
)
def test_no_gradient_is_lost_or_applied_twice_when_processes_are_killed(runner: Runner, pace: str) -> None:
    options = "--workers", "3", "--servers", "2", "--pace", pace, "--restarts", "9"
    ended = runner.paceline("run", *options, TWINS, "8", *FAULTS)
    result(ended, 8)
    assert all((runner.folder / fault).exists() for fault in FAULTS)
    assert "row server 0 was killed by SIGKILL; another takes its place" in ended.out + ended.err
    assert not [*runner.folder.glob("paceline-rows-*"), *ended.directory.glob("rows")]  # the latter has the key


@long
def test_a_mutant_whose_servers_skip_one_gradient_fails(runner: Runner) -> None:
    mutant = "from paceline.core.exchange import recent_steps as m; usual = m._step\n"
    mutant += (
        "m._step = lambda number, weights: usual(number, {w: weights[w] for w in weights if w != 1 or number != 26})\n"
    )
    script = runner.write("mutant.py", mutant + Path(TWINS).read_text())
    ended = runner.paceline("run", "--workers", "2", str(script), "2")
    assert ended.code == 0
    with pytest.raises(AssertionError):
        result(ended, 2)


@long
def test_a_stopped_run_continues_with_another_number_of_servers_to_the_same_bits(runner: Runner) -> None:
    straight = result(runner.paceline("run", "--workers", "2", "--run-dir", "straight", TWINS, "3"), 3)
    stopped = runner.paceline("run", "--workers", "2", "--servers", "3", TWINS, "3", "stop@20")
    assert stopped.code == 130, stopped.out + stopped.err
    assert result(runner.paceline("resume", "--servers", "2"), 3)["bits"] == straight["bits"]


@long
@pytest.mark.parametrize("pace", ["sync", "async"])
def test_lost_servers_end_the_run_and_it_continues_from_a_checkpoint_made_while_it_trained(
    runner: Runner, pace: str
) -> None:
    options = "--workers", "3", "--pace", pace, "--checkpoint-every", "25"
    lost = runner.paceline("run", *options, TWINS, "12", "keeper@110")
    assert lost.code == 5
    assert "the row servers on this machine are lost" in lost.error
    assert "paceline resume" in lost.out + lost.err
    result(runner.paceline("resume"), 12)
    assert not [*runner.folder.glob("paceline-rows-*")]
