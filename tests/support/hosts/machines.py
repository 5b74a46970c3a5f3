"""Machines for ``paceline run --hosts`` that can be lost: each is a network namespace with an SSH server and a system
of its own (``host_systems.py``). Only the first has SSH keys, and the last has an old copy of the project. They train a
model that counts how often each sample was trained on. A script finds its machine's number at the end of the host name.
"""

from __future__ import annotations

import glob
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

from paceline.protocol.hosts.member_table import MemberTable
from paceline.starters.agent.agent_config import load_agent_config
from paceline.system.system_calls import pidfd_open
from tests.support.hosts.host_systems import PYTHON_DIRECTORIES, HostSystem, own_file_system
from tests.support.hosts.namespaces import Host, behind_nat, some_hosts
from tests.support.hosts.ssh_server import processes_on, serve_ssh, trust
from tests.support.processes.runner import Runner, RunningCommand, await_death

WAIT_S = 150.0
OPEN_PORT = 29500  # with firewalls, the only one besides SSH
SAMPLES = 600  # as in the script
LARGE_BYTES = 400_000  # of the parameter that the script adds if the file ``large`` exists
# Adam without averages moves each parameter that has a gradient by 1, however many workers share the step. The script
# ends after the epoch in which the file ``end`` appears: all workers learn that through a parameter. While the file
# ``hurry`` exists, steps take no time, and only the last one of an epoch is recorded.
COUNTING_SCRIPT = """
import itertools, json, os, sys, time
import torch, paceline

SAMPLES, board = 600, sys.argv[1].removeprefix("at:")
run = paceline.init()
model = torch.nn.ParameterDict({"counts": torch.zeros(SAMPLES), "end": torch.zeros(1)})
if os.path.exists(f"{board}/large"):
    model["large"] = torch.zeros(100_000)
optimizer = torch.optim.Adam(model.parameters(), lr=1.0, betas=(0.0, 0.0), eps=1e-20)
loader = torch.utils.data.DataLoader(torch.arange(SAMPLES), batch_size=4, shuffle=True)
model, optimizer, loader = run.wrap(model, optimizer, loader)
schedule, kept = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0), run.keep(steps=0)
steps = open(f"{board}/steps-{os.uname().nodename[-1]}", "a", buffering=1)
sums = []
for epoch in itertools.count(1):
    for numbers in loader:
        hurries = os.path.exists(f"{board}/hurry")
        time.sleep(0 if hurries else 0.05)  # stands for the computing of a larger model
        before = model["counts"].sum().item()
        loss = -model["counts"][numbers].sum() - os.path.exists(f"{board}/end") * model["end"].sum()
        optimizer.zero_grad()
        (loss + model["large"].sum() if "large" in model else loss).backward()
        optimizer.step()
        schedule.step()
        kept.steps += 1
        run.log(loss=loss.item())
        if (now := model["counts"].sum().item()) > before and not (hurries and round(now) % SAMPLES):
            steps.write(f"{time.time()} {now:.0f}\\n")
    sums.append(run.sum(model["counts"].sum().item() * run.is_main))
    if model["end"].item():
        break
if run.is_main:
    counts = sorted(set(model["counts"].detach().round().tolist()))
    adam = optimizer.state_dict()["state"][0]["step"]
    own = {"steps": [run.step, int(adam), schedule.last_epoch, kept.steps], "sums": sums}
    json.dump({"epochs": epoch, "counts": counts} | own, open(f"{board}/result-{os.uname().nodename[-1]}", "w"))
"""
OLD_TEXT = "raise SystemExit('this file is from last week')\n"
_IN_DIRECTORY = 'cd "$0" && if [ -n "$UNREAD" ]; then exec >/dev/null; fi && exec "$@"'


class Machines:
    """Each machine has its entry of ``disks`` at ``project_path``, and cannot see the others' disks and homes.
    ``shared_directory``: a directory that all share with the test."""

    def __init__(self, hosts: Sequence[Host], directory: Path, runner: Runner, disks: Sequence[Path]) -> None:
        self.hosts, self.disks, self.shared_directory, self._runner = hosts, disks, directory / "board", runner
        self.public_hosts = hosts  # with its router in place of a machine behind NAT
        self.project_path = runner.cwd
        self.path_with_keys = f"{directory / 'bin'}:{os.environ['PATH']}"
        self.port_options: tuple[str, ...] = ()  # what a run needs to pass the machines' firewalls
        self.wait_timeout_s = WAIT_S
        self.systems: Sequence[HostSystem] = ()
        self.old: Collection[int] = ()  # the machines with an old copy of the project
        self.empty: Collection[int] = ()  # the machines without the project
        self.shared_variables: Collection[str] = ()  # those that all machines inherit from the test
        self.reads_output = True  # False: the output of commands is dropped, so that it fills no pipe

    @property
    def homes(self) -> list[Path]:
        return [system.home for system in self.systems]

    @property
    def caches(self) -> list[Path]:
        return [system.cache for system in self.systems]

    @property
    def working_directories(self) -> list[Path]:
        """Where each machine's workers run and write: in paceline's copy if there is one by now, else on the disk."""
        return [self._project_copy(machine) or disk for machine, disk in enumerate(self.disks)]

    def _project_copy(self, machine: int) -> Path | None:
        pattern = f"paceline/*/files{glob.escape(str(self.project_path))}"
        return next(self.caches[machine].glob(pattern), None) if self.systems else None

    def write(self, name: str, text: str, *, old: str = OLD_TEXT) -> None:
        """Adds a script or data file to the project. In an old copy, the file has the text ``old``."""
        for machine, disk in enumerate(self.disks):
            if machine not in self.empty:
                (disk / name).parent.mkdir(parents=True, exist_ok=True)
                (disk / name).write_text(old if machine in self.old else text)

    def command_prefix(self, machine: int, inherited: Collection[str] = ()) -> tuple[str, ...]:
        """Before a command, to have it run in this machine's working directory. ``inherited``: variables for which the
        command's environment wins over the machine's."""
        system = self.systems[machine]
        return (
            *self.hosts[machine].exec_prefix,
            *system.command_prefix([*self.shared_variables, *inherited]),
            *("sh", "-c", _IN_DIRECTORY, str(self._project_copy(machine) or self.project_path)),
        )

    def paceline(self, machine: int, *arguments: str, **variables: str) -> RunningCommand:
        keys = {"PATH": self.path_with_keys} if machine == 0 else {}
        keys["UNREAD"] = "" if self.reads_output else "1"
        prefix = self.command_prefix(machine, variables)
        if copied := next(self.caches[machine].glob("paceline/*/env/bin/paceline"), None):
            prefix += ("sh", "-c", 'shift 3 && exec "$0" "$@"', str(copied))  # in place of ``python -m paceline``
        return self._runner.start_in(prefix, "-m", "paceline", *arguments, **keys | variables)

    def run(
        self, *options: str, every: str = "3s", each: int = 1, count: int | None = None, **variables: str
    ) -> RunningCommand:
        """Starts the run on the first machine, with ``each`` workers on every other. Returns when all train, and the
        standby has a checkpoint if one is due ``every`` few seconds. ``count``: how many machines take part."""
        names = ",".join(["localhost", *(host.address for host in self.hosts[1:count] for _ in range(each))])
        words = ("--hosts", names, "--checkpoint-every", every, *options, "train.py", f"at:{self.shared_directory}")
        running = self.paceline(0, "run", *self.port_options, *words, **variables)
        self.await_steps(*range(count or len(self.hosts)))
        if "none" not in options and every.endswith("s"):
            self.await_checkpoint_copy(1)
        return running

    def hurry_through(self, epochs: int) -> None:
        """Lets the run train as fast as it can, until it has finished so many epochs."""
        (self.shared_directory / "hurry").touch()
        while self.steps(0)[-1][1] < epochs * SAMPLES:
            self.await_steps(0, count=1)
        (self.shared_directory / "hurry").unlink()

    # --- faults ---

    def lose(self, machine: int) -> None:
        """Cuts the power: no other machine is told. ``plug`` boots the machine again."""
        self.hosts[machine].unplug()
        self.kill(machine)

    def shut_down(self, machine: int) -> None:
        """Ends all processes of a machine as systemd does, and then cuts the power."""
        ssh_servers = self._pids(machine, of_ssh_server=True)
        for pid in ssh_servers:  # else the coordinator could start a new agent meanwhile
            os.kill(pid, signal.SIGSTOP)
        for pid in self._pids(machine):
            for number in (signal.SIGTERM, signal.SIGHUP):
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
        self.wait(lambda: not self._pids(machine), "the end of the machine's processes")
        self.hosts[machine].unplug()
        for pid in ssh_servers:
            os.kill(pid, signal.SIGCONT)

    @contextmanager
    def sleep(self, machine: int) -> Iterator[None]:
        """Closes a laptop's lid. Unlike there, the clocks keep running."""
        self.hosts[machine].unplug()
        pids = self._pids(machine)
        for number in (signal.SIGSTOP, signal.SIGCONT):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
            if number == signal.SIGSTOP:
                yield
                self.hosts[machine].plug()

    def change_address(self, machine: int, address: str) -> None:
        """Gives a machine a new address, at which the first machine's SSH keys work too."""
        host, config = self.hosts[machine], self.shared_directory.with_name("ssh_config")
        host.change_address(address)
        config.write_text(config.read_text().replace(f"Host {host.address}", f"Host {host.address} {address}"))

    @contextmanager
    def full_disk(self, machine: int) -> Iterator[None]:
        """Fills the file system with the machine's project, home and temporary files. Needs ``disk_mb``."""
        filler = self.systems[machine].directory / "filler"
        assert shutil.disk_usage(filler.parent).total < 1 << 30
        with filler.open("wb", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 20))
        yield
        filler.unlink()

    def kill(self, machine: int) -> None:
        """Kills all processes of a machine at once, but for its SSH server."""
        while pids := self._pids(machine):
            opened = {}
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in pids:
                    with suppress(ProcessLookupError):
                        opened[pid] = opened.get(pid) or pidfd_open(pid)
                        os.kill(pid, number)
            await_death(opened)

    def signal_agent(self, machine: int, number: int) -> None:
        self.signal_process(machine, "paceline:hand", number)

    def signal_process(self, machine: int, name: str, number: int) -> None:
        (pid,) = (pid for pid in self._pids(machine) if _process_name(pid) == name)
        os.kill(pid, number)

    def process_names(self, machine: int) -> dict[int, str]:
        """Returns the name of each of a machine's processes by its PID, except for those of its SSH server."""
        names = {pid: _process_name(pid) for pid in self._pids(machine)}
        return {pid: name for pid, name in names.items() if name and not name.startswith("sshd")}

    def _pids(self, machine: int, *, of_ssh_server: bool = False) -> list[int]:
        output = subprocess.check_output(["ip", "netns", "pids", self.hosts[machine].namespace], text=True)
        pids_alive = []
        for pid in map(int, output.split()):
            with suppress(OSError):
                if (b"[listener]" in Path(f"/proc/{pid}/cmdline").read_bytes()) == of_ssh_server:
                    pids_alive.append(pid)
        return pids_alive

    # --- what the machines do ---

    def steps(self, machine: int) -> list[tuple[float, int]]:
        """Returns the time of each step of a machine's worker, and how many samples its model had counted then."""
        path = self.shared_directory / f"steps-{machine}"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [(float(at), int(counted)) for at, counted in map(str.split, lines)]

    def max_rollback(self, machine: int) -> int:
        """Returns by how many samples the model of a machine's worker has ever gone back."""
        counted = [counted for _, counted in self.steps(machine)]
        return max(before - after for before, after in pairwise(counted))

    def events(self, machine: int) -> str:
        return "".join(path.read_text() for path in self.working_directories[machine].glob("runs/*/events.jsonl"))

    def coordinator(self, machine: int) -> int | None:
        """Returns the machine whose coordinator this machine's agent follows."""
        names = [
            path.read_text() for path in self.working_directories[machine].glob(f"runs/*/hands/{machine}/coordinator")
        ]
        if "localhost" in names:  # a run on one machine
            return machine
        return next((number for number, host in enumerate(self.hosts) if host.address in names), None)

    def silent_ticks(self, machine: int) -> float:
        """Returns for how many of its ticks a machine's agent has missed another's heartbeats; 0 at first."""
        for path in self.working_directories[machine].glob(f"runs/*/hands/{machine}/awaited.json"):
            with suppress(OSError):
                return float(json.loads(path.read_text())["seconds"])
        return 0

    def saved_table(self, machine: int) -> MemberTable:
        """Returns the table of members as a machine's agent has last saved it."""
        directories = self.working_directories[machine].glob("runs/*/hands/*")
        return next(filter(None, map(load_agent_config, directories))).table

    def await_steps(self, *machines: int, count: int = 10) -> None:
        before = {machine: len(self.steps(machine)) for machine in machines}
        self.wait(
            lambda: all(len(self.steps(machine_index)) >= before[machine_index] + count for machine_index in machines),
            f"steps of {machines}",
        )

    def await_coordinator(self, leader: int, *others: int) -> None:
        """Waits until these machines train with the coordinator of ``leader``."""
        machines = (leader, *others)
        self.wait(lambda: all(self.coordinator(machine) == leader for machine in machines), f"coordinator {leader}")
        self.await_steps(*machines)

    def await_allreduce(self, leader: int, *others: int) -> None:
        """Waits until the leader's machine sends and receives less than it would if all gradients passed through it.
        Needs the file ``large``, and three machines or more with a worker each."""
        num_steps, num_machines = 20, 1 + len(others)
        limit = num_steps * LARGE_BYTES * 2 * 1.2 * 2 * (num_machines - 1) / num_machines  # both directions

        def is_below_limit() -> bool:
            before = self.hosts[leader].count_bytes(), len(self.steps(leader)), [*map(len, map(self.steps, others))]
            self.await_steps(leader, count=num_steps)
            size, steps = self.hosts[leader].count_bytes() - before[0], len(self.steps(leader)) - before[1]
            have_all_trained = all(len(self.steps(m)) - n >= steps - 2 for m, n in zip(others, before[2], strict=True))
            return have_all_trained and size * num_steps / steps < limit

        self.wait(is_below_limit, f"the all-reduce of {leader, *others}")

    def await_checkpoint_copy(self, machine: int) -> None:
        """Waits until a machine has got another checkpoint."""
        before = set(self.working_directories[machine].glob("runs/*/checkpoints/step-*"))
        self.wait(
            lambda: bool({*self.working_directories[machine].glob("runs/*/checkpoints/step-*")} - before), "a copy"
        )

    def await_all_exited(self) -> None:
        self.wait(lambda: not any(map(self._pids, range(len(self.hosts)))), "the end of all processes")

    def finish(self) -> dict:
        """Lets the script end. Checks that one model has counted each sample once per epoch, and no process is left."""
        (self.shared_directory / "end").touch()
        self.await_all_exited()
        results = [json.loads(path.read_text()) for path in self.shared_directory.glob("result-*")]
        assert len(results) == 1, self.report()
        assert results[0]["counts"] == [results[0]["epochs"]], self.report()
        return results[0]

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        until_s = time.monotonic() + self.wait_timeout_s
        while not condition():
            assert time.monotonic() < until_s, f"waited in vain for {what}\n{self.report()}"
            time.sleep(0.1)

    def report(self) -> str:
        lines = []
        for machine, host in enumerate(self.hosts):
            events = [line for line in self.events(machine).splitlines() if '"notice"' in line and "saved" not in line]
            logs = [path.read_text()[-1500:] for path in self.working_directories[machine].glob("runs/*/hands/*/*.log")]
            lines += [
                f"--- machine {machine}",
                *events[-15:],
                *logs,
                *(command[:100] for command in processes_on(host)),
            ]
        return "\n".join(lines)


def _process_name(pid: int) -> str:
    with suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().strip()
    return ""


@contextmanager
def start_machines(
    count: int,
    directory: Path,
    *,
    timeout_s: float = 600.0,
    shares: bool = False,
    variables: str = "",
    firewall: bool = False,
    disk_mb: int = 0,
    cgroup_prefixes: Sequence[tuple[str, ...]] = (),
    old: Collection[int] | None = None,
    empty: Collection[int] = (),
    bare: Collection[int] = (),
    nat: Mapping[int, Mapping[int, int]] = {},
    without_sshd: Collection[int] = (),
) -> Iterator[Machines]:
    """``shares``: the machines have one disk, as with a file server. ``variables``: names of those that SSH passes.
    ``firewall``: each machine lets only SSH and OPEN_PORT in, and ``Machines.run`` uses that port.
    ``disk_mb``: the size of each machine's file system, for ``Machines.full_disk``; 0 for no limit.
    ``cgroup_prefixes``: the ``Host.cgroup_prefix`` of each machine.
    ``old``: the machines with an old copy of the project; by default the last. ``empty``: those without the project.
    ``bare``: those that also lack this Python, its packages and the checkout.
    ``nat``: the machines behind a router, each with the ports that are forwarded to it besides SSH."""
    for name in ("work", "board", "bin"):
        (directory / name).mkdir()
    runner, settings = Runner(directory / "work", timeout_s), ["IdentitiesOnly yes", "IdentityAgent none"]
    settings += [f"SendEnv {variables}"] if variables else []
    with some_hosts(count, cgroup_prefixes) as public_hosts, ExitStack() as opened:
        hosts = list(public_hosts)
        for machine, ports in nat.items():  # such a host has the router's address and cable
            private = opened.enter_context(behind_nat(hosts[machine], {22: 22, **ports}))
            hosts[machine] = replace(hosts[machine], namespace=private.namespace)
        roots = [directory / f"host-{machine}" for machine in range(count)]
        for machine, root in enumerate(roots):
            root.mkdir()
            if machine or disk_mb:
                opened.enter_context(own_file_system(root, seed=machine, size_mb=disk_mb))
        opened.callback(runner.close)
        machines = Machines(hosts, directory, runner, [root / "disk" for root in roots])
        machines.public_hosts = public_hosts
        machines.systems = [
            _create_system(machine, roots, runner.cwd, is_bare=machine in bare) for machine in range(count)
        ]
        machines.old = old if old is not None else [count - 1] * (count > 1 and not shares)
        machines.empty = {*empty, *bare}
        machines.shared_variables = variables.split()
        machines.write("train.py", COUNTING_SCRIPT)
        for machine, (host, disk) in enumerate(zip(hosts, machines.disks, strict=True)):
            keys = directory / f"keys-{machine}"
            keys.mkdir()
            if shares:
                (directory / "runs").mkdir(exist_ok=True)
                (disk / "runs").symlink_to(directory / "runs")
            if machine and machine not in without_sshd:
                opened.enter_context(serve_ssh(host, keys, machines.systems[machine], accepted=variables.split()))
                trust(host, keys)
                settings += [f"Host {host.address}", f"HostKeyAlias {host.address}", f"IdentityFile {keys}/user"]
                settings += [f"UserKnownHostsFile {keys}/known_hosts", "GlobalKnownHostsFile none"]
        (directory / "ssh_config").write_text("\n".join(settings) + "\n")
        (directory / "bin" / "ssh").write_text(
            f'#!/bin/sh\nexec {shutil.which("ssh")} -F {directory}/ssh_config "$@"\n'
        )
        (directory / "bin" / "ssh").chmod(0o755)
        if firewall:
            machines.port_options = ("--port", str(OPEN_PORT))
            for host in hosts:
                host.set_firewall(OPEN_PORT)
        for machine in range(count):
            opened.callback(machines.kill, machine)
        yield machines


def _create_system(machine: int, roots: Sequence[Path], project: Path, *, is_bare: bool) -> HostSystem:
    root = roots[machine]
    hidden = [*(other for other in roots if other != root), *(PYTHON_DIRECTORIES if is_bare else ())]
    system = HostSystem(f"host{machine}", root, root / "home", project, root / "disk", hidden=hidden)
    system.create_files()
    (root / "disk").mkdir()
    return system
