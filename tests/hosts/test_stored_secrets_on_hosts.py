"""No machine stores a secret that the script only holds, whether it coordinates, is the standby or only trains."""

from __future__ import annotations

import shutil

import pytest

from tests.support.hosts.machines import start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]

SECRET = "planted_secret_of_the_first_shell"
SCRIPT = """
import os, types, torch

client, sent = types.SimpleNamespace(token=os.environ["MY_TOKEN"], calls=0), []
model = torch.nn.Linear(1, 1)
model.token = client.token
optimizer = torch.optim.Adam(model.parameters())
loader = torch.utils.data.DataLoader(torch.ones(300, 1))
{}
for batch in loader:
    optimizer.zero_grad()
    model(batch).sum().backward()
    optimizer.step()
    client.calls += 1
    sent.append((client, client.token, "a text that is no secret".upper()))
print(len(sent))
"""
WRAP = "import paceline; model, optimizer, loader = paceline.init().wrap(model, optimizer, loader)"
DDP = "torch.distributed.init_process_group('gloo'); model = torch.nn.parallel.DistributedDataParallel(model)"


@pytest.mark.parametrize(("setup", "pace"), [(WRAP, "local:4"), (DDP, "sync")], ids=["wrap", "ddp"])
def test_no_host_stores_secret_of_environment(setup, pace, tmp_path):
    if why := unavailable_reason():
        pytest.skip(why)
    with start_machines(3, tmp_path) as machines:
        machines.write("train.py", SCRIPT.format(setup))
        hosts = ",".join(["localhost", *(host.address for host in machines.hosts[1:])])
        options = "--hosts", hosts, "--pace", pace, "--env", "MY_TOKEN", "--steps", "24", "--checkpoint-every", "8"
        ended = machines.paceline(0, "run", *options, "train.py", MY_TOKEN=SECRET).end()
        assert ended.code == 0, ended.out + ended.err
        machines.await_all_exited()
        roots = *machines.disks, *machines.homes, *machines.caches
        contents = {path: path.read_bytes() for root in roots for path in root.rglob("*") if path.is_file()}
        assert any(b"A TEXT THAT IS NO SECRET" in content for content in contents.values())
        assert [path for path, content in contents.items() if SECRET.encode() in content] == []
