"""Claims about streams of shards on several machines."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.hosts.machines import COUNTING_SCRIPT, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]
SCRIPT = COUNTING_SCRIPT.replace(
    "loader = torch.utils.data.DataLoader(torch.arange(SAMPLES), batch_size=4, shuffle=True)",
    """
class Stream(torch.utils.data.IterableDataset):
    num_shards = 47
    def __iter__(self):
        return iter(range(SAMPLES))
    def shard(self, num_shards, index):
        return range(index, SAMPLES, num_shards)
loader = torch.utils.data.DataLoader(Stream(), batch_size=4)""",
)


@pytest.mark.parametrize("pace", ["sync", "async"])
def test_each_sample_counts_once_when_the_coordinator_and_another_machine_are_lost(tmp_path: Path, pace: str) -> None:
    if why := unavailable_reason():
        pytest.skip(why)
    with start_machines(3, tmp_path) as machines:
        for disk in machines.disks:
            (disk / "train.py").write_text(SCRIPT)
        machines.run("--pace", pace)
        assert "the workers divide the 47 shards" in machines.events(0)
        machines.lose(0)
        machines.await_coordinator(1, 2)
        machines.lose(2)
        machines.await_steps(1, count=30)
        machines.finish()
