"""With ``--batches-per-step``, two hosts end with the hash of one worker, also if a worker is killed."""

from __future__ import annotations

import re

import pytest

from paceline.network.job_key import create_job_key_file
from tests.support.hosts.namespaces import Host
from tests.support.hosts.torchrun_command import torchrun
from tests.support.processes import hashes
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(400), pytest.mark.long]


@pytest.mark.parametrize(
    ("kind", "kills", "more"),
    [("processes", 0, {"PACELINE_AUDIT": "0.2"}), ("evaluates", 2, {}), ("epochs", 2, {"PACELINE_SERVERS": "1"})],
)
def test_two_hosts_match_single_worker_hash(
    runner: Runner, hosts: tuple[Host, Host], kind: str, kills: int, more: dict[str, str]
) -> None:
    right, _ = hashes.train(runner.cwd / "undisturbed", hashes.Disturbance((kind,)).undisturbed)
    create_job_key_file(runner.cwd / "job.key")
    runner.write("train.py", hashes.SCRIPT)
    settings = {"PACELINE_JOB_KEY_FILE": "job.key", "PACELINE_BATCHES_PER_STEP": "4", **more}
    arguments = ("train.py", f"{kind}+remote", str(kills), "0", "0")
    first, second = (
        runner.start_in(host.exec_prefix, *torchrun("static", node, hosts), *arguments, **settings)
        for node, host in enumerate(hosts)
    )
    peer_result, ended = second.end(), first.end()
    assert (ended.code, peer_result.code) == (0, 0), ended.err + peer_result.err
    # Worker 1 writes no hash if the run ends before its replacement has trained.
    *_, last = ("back", *(event["kind"] for event in ended.events if event.get("kind") in ("died", "back")))
    written = (ended.directory / "hashes").read_text().split()
    assert written == [*right] * 2 or (last == "died" and written == [*right])
    assert not re.search("computes wrongly|the result depends", ended.out + ended.err)
