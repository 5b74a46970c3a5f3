"""A run with ``--hosts`` names the machine or link that holds it back, and with ``--auto`` adapts to it."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

from tests.support.hosts.machines import COUNTING_SCRIPT, OPEN_PORT, Machines, start_machines
from tests.support.hosts.namespaces import firewall_unavailable_reason
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]
SECOND, THIRD = "10.77.0.2", "10.77.0.3"
# One epoch, whose rate falls to 0. Machine N is five times slower while the file slow-N exists.
SLOWABLE_SCRIPT = """
import itertools, json, os, sys, time
import torch, paceline

board, machine = sys.argv[1].removeprefix("at:"), os.uname().nodename[-1]

def append(name, text):  # paceline would cut back a file from ``open``
    descriptor = os.open(f"{board}/{name}", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, text.encode())
    os.close(descriptor)

append("starts", machine)
run = paceline.init()
model = torch.nn.Linear(400, 250)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model, optimizer, loader = run.wrap(model, optimizer, torch.utils.data.DataLoader(torch.arange(2400), 1, shuffle=True))
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, len(loader))
for numbers in loader:
    time.sleep(0 if os.path.isfile(f"{board}/hurry") else 0.75 if os.path.isfile(f"{board}/slow-{machine}") else 0.15)
    optimizer.zero_grad()
    model(torch.randn(2, 400)).square().mean().backward()
    # A paused worker may be ended within a step that counts.
    append(f"samples-{machine}", "".join(f"{number}\\n" for number in numbers.tolist()))
    optimizer.step()
    schedule.step()
    append(f"steps-{machine}", f"{time.time()} 0\\n")
append(f"result-{machine}", json.dumps([schedule.last_epoch, schedule.total_iters, model.weight.sum().item()]))
"""
Start = Callable[..., Machines]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    if why := firewall_unavailable_reason():
        pytest.skip(why)
    with ExitStack() as opened:

        def start(count: int, script: str = COUNTING_SCRIPT, **options: object) -> Machines:
            machines = opened.enter_context(start_machines(count, tmp_path, **options))
            machines.write("train.py", script)
            (machines.shared_directory / "large").touch()
            return machines

        yield start


@pytest.mark.no_fork_server
@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this CPU has one set of kernels")
def test_run_names_slow_link_and_other_cpu(start: Start) -> None:
    machines = start(3)
    running = machines.run("--standby", "none", ATEN_CPU_CAPABILITY="default")
    machines.hosts[2].slow("5mbit")
    running.wait_for_output("all gradients pass through the first machine")
    machines.wait(lambda: f"the link of {THIRD} holds the run back" in machines.events(0), "the bottleneck")
    machines.paceline(0, "stop").end()
    running.end()
    shown = json.loads(machines.paceline(0, "runs", "show", "--json").end().out)["info"]
    assert THIRD in shown["bottleneck"]
    slow = shown["machine_statuses"][2]
    assert 2.5e6 < 8 * slow["send_bytes_per_s"] < 10e6
    assert sum(machine["share"] for machine in shown["machine_statuses"]) == pytest.approx(1)


def test_open_run_adapts_to_machines(start: Start) -> None:
    machines = start(3, SLOWABLE_SCRIPT, nat={1: {}})
    shared = machines.shared_directory
    words = "--hosts", "localhost", "--port", str(OPEN_PORT), "--max-workers", "4", "--auto"
    running = machines.paceline(0, "run", *words, "--checkpoint-every", "5s", "train.py", f"at:{shared}")
    machines.await_steps(0)
    assert machines.paceline(0, "scale", "--hosts", f"localhost,{SECOND},{THIRD}").end().code == 0
    machines.await_steps(0, 1, 2)
    machines.hosts[0].slow("2mbit")
    running.wait_for_output("To begin that way, add --pace overlap")
    machines.wait(lambda: len((shared / "starts").read_text()) == 6, "the restart with local steps")
    machines.await_steps(0, 1, 2, count=24)
    (shared / "slow-1").touch()
    running.wait_for_output(f"{SECOND} is paused: it computes a step in")
    machines.wait(lambda: "computes a step" in machines.saved_table(1).members[1].wait_reason, "the reason")
    machines.await_steps(0, 2, count=24)
    assert sorted((shared / "starts").read_text()) == [*"001122"]
    machines.hosts[0].slow("1gbit")
    (shared / "hurry").touch()
    ended = running.end()
    assert (ended.code, "warning" in ended.out + ended.err) == (0, False), ended.out + ended.err
    first, third = (json.loads((shared / f"result-{each}").read_text()) for each in (0, 2))
    assert (first, first[0]) == (third, first[1])
    samples = [(shared / f"samples-{each}").read_text().split() for each in range(3)]
    trained = samples[0] + samples[2]
    kept = samples[1][: 2400 - len(trained)]  # the later ones were dropped, and the others have repeated them
    assert sorted(map(int, trained + kept)) == [*range(2400)]


def test_resume_and_failover_keep_choosing(start: Start) -> None:
    machines = start(3, SLOWABLE_SCRIPT)
    shared = machines.shared_directory
    words = "--hosts", "localhost", "--port", str(OPEN_PORT), "--auto", "--checkpoint-every", "5s"
    running = machines.paceline(0, "run", *words, "train.py", f"at:{shared}")
    machines.await_steps(0)
    machines.paceline(0, "stop").end()
    running.end()
    machines.paceline(0, "resume", "--hosts", f"localhost,{SECOND},{THIRD}")
    machines.await_steps(0, 1, 2)
    machines.await_checkpoint_copy(1)
    machines.lose(0)
    machines.await_coordinator(1, 2)
    (shared / "slow-2").touch()
    machines.wait(lambda: f"{THIRD} is paused: it computes a step in" in machines.events(1), "the slow machine's wait")
    machines.await_steps(1)


# These would train for ten minutes, but their steps take no time once the file "hurry" exists.
LONG_SCRIPTS = {
    "wrap": SLOWABLE_SCRIPT.replace("2400", "8000"),
    "ddp": """
import os, sys, time
import torch, torch.distributed as dist

board, machine = sys.argv[1].removeprefix("at:"), os.uname().nodename[-1]
dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(400, 250))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
sampler = torch.utils.data.DistributedSampler(range(8000))
for numbers in torch.utils.data.DataLoader(range(8000), sampler=sampler):
    time.sleep(0 if os.path.isfile(f"{board}/hurry") else 0.15)
    optimizer.zero_grad()
    model(torch.randn(2, 400)).square().mean().backward()
    optimizer.step()
with open(f"{board}/result-{machine}", "w") as file:
    file.write(f"[0, 0, {model.module.weight.sum().item()}]")
""",
}


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("kind", LONG_SCRIPTS)
def test_run_takes_local_steps_while_link_is_slow(start: Start, kind: str) -> None:
    machines = start(2, LONG_SCRIPTS[kind])
    shared = machines.shared_directory
    machines.hosts[1].slow("1mbit")
    no_pause = ["--min-workers", "2"] * (kind == "wrap")  # the last steps are too short for a second machine
    words = "--hosts", f"localhost,{SECOND}", "--auto", *no_pause
    running = machines.paceline(0, "run", *words, "train.py", f"at:{shared}")
    running.wait_for_output("To begin that way, add --pace overlap")
    machines.hosts[1].slow("1gbit")
    running.wait_for_output("averages at every step")
    (shared / "hurry").touch()
    ended = running.end()
    assert (ended.code, "warning" in ended.out + ended.err) == (0, False), ended.out + ended.err
    assert json.loads(machines.paceline(0, "runs", "show", "--json").end().out)["info"]["pace"] == "sync"
    first, second = (json.loads((shared / f"result-{each}").read_text()) for each in (0, 1))
    assert (first, first[0]) == (second, first[1])
    if kind == "wrap":
        samples = [number for each in (0, 1) for number in (shared / f"samples-{each}").read_text().split()]
        assert sorted(map(int, samples)) == [*range(8000)]


# A batch takes 0.6 s. At 10 to 17 Mbit/s, only its whole backward pass hides the gradient: 480 KB with int4.
TWO_LINE_SCRIPT = """
import json, os, sys, time
import torch
{imports}

board, machine = sys.argv[1].removeprefix("at:"), os.uname().nodename[-1]
os.makedirs("results")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(340, 2500), torch.nn.Linear(2500, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.001)
loader = torch.utils.data.DataLoader(torch.randn(3200, 340), 8, shuffle=True)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, len(loader))
{wrap}
num_steps = 0
for inputs in loader:
    time.sleep(0 if os.path.isfile(f"{{board}}/hurry") else 0.075 * len(inputs))
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()
    schedule.step()
    num_steps += 1
result = json.dumps([num_steps, schedule.get_last_lr()[0], sum(each.sum().item() for each in model.parameters())])
os.write(os.open(f"{{board}}/result-{{machine}}", os.O_WRONLY | os.O_CREAT), result.encode())
"""
LINES_BY_KIND = {
    "wrap": ("import paceline", "model, optimizer, loader = paceline.wrap(model, optimizer, loader)"),
    "accelerate": (
        "from accelerate import Accelerator",
        "model, optimizer, loader, schedule = Accelerator().prepare(model, optimizer, loader, schedule)",
    ),
}


@pytest.mark.parametrize("kind", LINES_BY_KIND)
def test_pair_starts_over_with_whole_batches_if_only_these_hide_the_gradient(start: Start, kind: str) -> None:
    imports, wrap = LINES_BY_KIND[kind]
    machines = start(2, TWO_LINE_SCRIPT.format(imports=imports, wrap=wrap))
    shared = machines.shared_directory
    machines.hosts[1].slow("15mbit")
    words = "--hosts", f"localhost,{SECOND}", "--auto", *["--min-workers", "2"] * (kind == "wrap")
    running = machines.paceline(0, "run", *words, "train.py", f"at:{shared}")
    running.wait_for_output("batch 8 becomes 16, 400 steps")
    machines.hosts[1].slow("1gbit")
    (shared / "hurry").touch()
    ended = running.end()
    text = ended.out + ended.err
    assert (ended.code, "warning" in text, "error" in text) == (0, False, False), text
    assert "since the link is too slow" in text
    first, second = (json.loads((shared / f"result-{each}").read_text()) for each in (0, 1))
    assert first == second
    assert first[:2] == [200, pytest.approx(0, abs=1e-5)]
