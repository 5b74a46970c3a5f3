"""Claims about ``paceline.Embedding`` with torchrun and with Ray, on hosts that each have row servers."""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.support.embeddings.scripts import FAULTS, ORACLE, TWINS, result
from tests.support.hosts.namespaces import Host, missing, some_hosts
from tests.support.hosts.ray_nodes import offline_ray as offline_ray
from tests.support.processes.runner import Ended, Runner, Running

pytestmark = pytest.mark.timeout(600)
long = pytest.mark.long
Some = Callable[[int], Sequence[Host]]
RAY = "-m", "ray.scripts.scripts", "start", "--block", "--num-cpus", "1", "--disable-usage-stats"
# Makes worker 0 of twins.py wait after step 30 until the file ``gone`` appears.
_WAITS = """
        optimizer.step()
        if run.is_main and run.step >= 30 and not Path("gone").exists():
            print("it waits", flush=True)
            while not Path("gone").exists():
                __import__("time").sleep(0.1)
"""
WAITS = Path(TWINS).read_text().replace("\n        optimizer.step()\n", _WAITS)


@pytest.fixture
def some(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Some]:
    if why := missing():
        pytest.skip(why)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with ExitStack() as opened:
        yield lambda count: opened.enter_context(some_hosts(count))


def torchrun(runner: Runner, hosts: Sequence[Host], *words: str, each: int = 1, **settings: str) -> list[Running]:
    variables = {f"PACELINE_{name.upper()}": value for name, value in settings.items()}
    variables["PACELINE_JOB_KEY"] = "0123456789abcdef" * 4
    common = ["-m", "torch.distributed.run", "--nnodes", str(len(hosts)), "--nproc-per-node", str(each)]
    common += ["--master-addr", hosts[0].address, "--master-port", "29531"]
    return [
        runner.start_in(host.inside, *common, "--node-rank", str(rank), *words, **variables)
        for rank, host in enumerate(hosts)
    ]


def finished(running: Sequence[Running]) -> Ended:
    """Returns the end of the first node."""
    all_ = [one.end() for one in running]
    assert {one.code for one in all_} == {0}, "\n".join(one.out + one.err for one in all_)
    assert not [*all_[0].folder.glob("paceline-rows-*")]
    return all_[0]


def check_oracle(ended: Ended, servers: int) -> None:
    assert ended.code == 0, ended.out + ended.err
    found = json.loads((ended.folder / "found.json").read_text())
    assert len(found) == 9
    assert max(found.values()) < 1e-12, found
    assert f"on {servers} row servers" in ended.out + ended.err


@long
@pytest.mark.parametrize(("count", "each", "servers"), [(2, 2, 0), (3, 1, 0), (2, 1, 3)])
def test_torchrun_trains_as_one_process(runner: Runner, some: Some, count: int, each: int, servers: int) -> None:
    running = torchrun(runner, some(count), ORACLE, "found.json", each=each, servers=str(servers))
    check_oracle(finished(running), servers or count)


@long
@pytest.mark.parametrize("pace", ["sync", "bounded:2"])
def test_torchrun_loses_no_gradient_when_processes_are_killed(runner: Runner, some: Some, pace: str) -> None:
    faults = [fault for fault in FAULTS if not fault.startswith("both")]
    running = torchrun(runner, some(2), "--max-restarts", "5", TWINS, "8", *faults, pace=pace, restarts="9")
    result(finished(running), 8)
    assert all((runner.folder / fault).exists() for fault in faults)


@long
@pytest.mark.parametrize("pace", ["sync", "async"])
def test_torchrun_continues_from_a_checkpoint_when_row_servers_are_lost(runner: Runner, some: Some, pace: str) -> None:
    words = "--max-restarts", "2", TWINS, "8", "keeper@70"
    ended = finished(torchrun(runner, some(2), *words, pace=pace, resume="last", checkpoint_every="25"))
    result(ended, 8)
    assert "the row servers on 10.77.0.2 are lost" in ended.out + ended.err
    assert "continues after step" in ended.out


@pytest.fixture
def ray_on(
    runner: Runner, offline_ray: None, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[Sequence[Host]], tuple[str, ...]]]:
    """Starts a node of Ray on each host, and returns the start of a command that trains there."""
    # Without these, the head node of Ray 2.60 requires a token if ~/.ray has one, and the other nodes send none.
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setenv("RAY_AUTH_TOKEN", secrets.token_hex(32))
    with tempfile.TemporaryDirectory(dir="/tmp") as short:  # the paths of Ray's sockets must be short

        def start(hosts: Sequence[Host]) -> tuple[str, ...]:
            head = f"{hosts[0].address}:6379"
            for host in hosts:
                first = "--head", "--include-dashboard", "false", "--temp-dir", short
                own = "--node-ip-address", host.address, "--object-store-memory", "80000000"
                role = first if host is hosts[0] else ("--address", head)
                runner.start_in(host.inside, *RAY, *own, *role, PYTHONUNBUFFERED="1").until("Ray runtime started")
            return "-m", "paceline", "run", "--engine", "ray", "--ray-address", head, "--workers", str(len(hosts))

        yield start
        runner.close()


@long
def test_a_run_without_the_token_of_its_ray_cluster_says_so(runner: Runner, some: Some, ray_on: Callable) -> None:
    hosts = some(1)
    ended = runner.start_in(hosts[0].inside, *ray_on(hosts), ORACLE, "found.json", RAY_AUTH_MODE="disabled").end()
    assert ended.code != 0
    assert "requires its authentication token" in ended.err
    assert "Traceback" not in ended.err


@long
def test_ray_trains_as_one_process(runner: Runner, some: Some, ray_on: Callable) -> None:
    hosts = some(2)
    check_oracle(runner.start_in(hosts[0].inside, *ray_on(hosts), ORACLE, "found.json").end(), 2)
    assert not [*runner.folder.glob("paceline-rows-*")]


@long
@pytest.mark.parametrize("pace", ["sync", "async"])
def test_ray_outlives_killed_processes_and_a_lost_node(runner: Runner, some: Some, ray_on: Callable, pace: str) -> None:
    hosts, script = some(2), str(runner.write("waits.py", WAITS))
    options = "--pace", pace, "--min-workers", "1", "--checkpoint-every", "10"
    running = runner.start_in(hosts[0].inside, *ray_on(hosts), *options, script, "8", "server@3", "between@8")
    running.until("it waits")
    while not [*runner.folder.glob("runs/*/checkpoints/step-*")]:
        time.sleep(0.1)
    hosts[1].unplug()
    for pid in subprocess.check_output(["ip", "netns", "pids", hosts[1].namespace], text=True).split():
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)
    (runner.folder / "gone").touch()
    ended = running.end()
    result(ended, 8)
    assert "the run continues from step" in ended.out + ended.err
    assert not [*runner.folder.glob("paceline-rows-*")]
