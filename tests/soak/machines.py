"""Loses, shuts down, cuts off, suspends and readdresses random machines of a run for some minutes, and adds and removes
one behind NAT. Then counts each sample, and the schedule's steps. Needs root, sshd and nft: all have firewalls.

python -m tests.soak.machines MINUTES [PACE [SEED [EPOCHS]]]

paceline runs as a user without privileges, if such a user can read this Python. The faults begin after EPOCHS epochs.
A pace with local steps gets a codec, and may lose the samples of a period of each worker in a fault.
At the end it prints how long the other machines have paused, and how long a machine took to train again.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from paceline.paces import parse_pace
from tests.soak import period_counts
from tests.support.hosts.machines import COUNTING_SCRIPT, Machines, start_machines
from tests.support.hosts.ssh_server import AS_REMOTE_USER
from tests.support.timeouts import scaled_timeout

_ALL = (0, 1, 2)
_GUEST = 3  # behind NAT
_FAULTS = ("lost", "shut down", "cut off", "cut off", "asleep", "readdressed", "visit")
# The schedule is sized by ``len(loader)``, so each epoch must advance it by that length.
_SCHEDULE_CHECK = """
if run.is_main:
    json.dump([schedule.last_epoch, epoch * length], open(f"{board}/schedule", "w"))
"""


def with_sized_schedule(script: str) -> str:
    return script.replace("\nschedule", "\nlength = len(loader)\nschedule", 1) + _SCHEDULE_CHECK


def wait_for_common_leader(machines: Machines) -> int:
    """Waits until all machines train with one coordinator, whose standby has a new copy. At `sync`, also until
    they all-reduce their gradients again."""
    machines.wait(lambda: len({machines.coordinator(host) for host in _ALL}) == 1, "one coordinator")
    machines.await_steps(*_ALL)
    leader = machines.coordinator(0)
    assert leader is not None
    if (machines.shared_directory / "large").exists():
        machines.await_allreduce(leader, *(set(_ALL) - {leader}))
    standby = machines.saved_table(leader).standby
    assert standby is not None
    machines.await_checkpoint_copy(standby)
    return leader


def longest_pause_s(machines: Machines, others: list[int], since_s: float) -> float:
    times = sorted(at for host in others for at, _ in machines.steps(host) if at > since_s)
    return max(later - earlier for earlier, later in zip([since_s, *times], times, strict=False))


def visit(machines: Machines, chance: random.Random) -> tuple[str, float]:
    """Adds the machine behind NAT, perhaps lets it sleep, and removes it."""
    hosts = ["localhost", *(host.address for host in machines.hosts[1:])]
    began_s = time.time()
    assert machines.paceline(0, "scale", "--hosts", ",".join(hosts)).end().code == 0, machines.report()
    machines.await_steps(_GUEST, count=chance.randrange(10, 100))
    if sleeps := chance.random() < 0.5:
        with machines.sleep(_GUEST):
            machines.await_steps(*_ALL, count=100)
        machines.await_steps(_GUEST)
    assert machines.paceline(0, "scale", "--hosts", ",".join(hosts[:_GUEST])).end().code == 0, machines.report()
    machines.wait(lambda: not any(machines.working_directories[_GUEST].glob("runs/*/hands/*/order.json")), "its end")
    machines.await_steps(*_ALL, count=30)
    return f"a machine behind NAT comes{', sleeps' * sleeps} and goes", longest_pause_s(machines, [*_ALL], began_s)


@contextmanager
def outage(machines: Machines, victim: int, how: str) -> Iterator[None]:
    host = machines.hosts[victim]
    if how == "asleep":
        with machines.sleep(victim):
            yield
    elif how == "readdressed":
        host.change_address("10.77.0.77")
        yield
        host.change_address(host.address)
    else:
        {"lost": machines.lose, "shut down": machines.shut_down}.get(how, lambda _: host.unplug())(victim)
        yield
        host.plug()


def inject_fault(machines: Machines, chance: random.Random) -> tuple[str, float, float | None]:
    """Makes one fault, waits until the others train without that machine, and mends it. Returns the kind of the fault,
    the others' longest pause, and the time from a reboot to the machine's first step."""
    leader = wait_for_common_leader(machines)
    victim, how = chance.choice((leader, *_ALL)), chance.choice(_FAULTS)
    others = [host for host in _ALL if host != victim]
    time.sleep(chance.uniform(0, 3))  # any moment of an epoch, and of a checkpoint
    if how == "visit":
        kind, pause_s = visit(machines, chance)
        print(f"{kind}: the others paused for {pause_s:.1f} s", flush=True)
        return kind, pause_s, None
    successor = machines.saved_table(leader).standby if victim == leader else leader
    assert successor is not None
    began_s = time.time()
    with outage(machines, victim, how):
        machines.await_coordinator(successor, *others)
        machines.await_steps(*others, count=100)
        pause_s = longest_pause_s(machines, others, began_s)
        assert pause_s < scaled_timeout(60.0), machines.report()
    returned_s = time.time()
    if has_rebooted := how in ("lost", "shut down"):
        machines.paceline(victim, "attach")
    machines.await_steps(victim)
    return_s = min(at for at, _ in machines.steps(victim) if at > returned_s) - returned_s
    role = "the coordinator's" if victim == leader else "another"
    times = f"the others paused for {pause_s:.1f} s; it trained {return_s:.1f} s after its return"
    print(f"machine {victim} ({role}) {how}: {times}", flush=True)
    return f"{role} machine {how}", pause_s, return_s if has_rebooted else None


def print_pauses(pauses_by_kind: dict[str, list[float]]) -> None:
    print(f"{'fault':<46}{'times':>6}{'median':>9}{'worst':>9}")
    for kind, pauses_s in sorted(pauses_by_kind.items(), reverse=True):
        print(f"{kind:<46}{len(pauses_s):>6}{median(pauses_s):>7.1f} s{max(pauses_s):>7.1f} s")


def finish_with_periods(machines: Machines, max_lost_batches: int) -> str:
    (machines.shared_directory / "end").touch()
    machines.await_all_exited()
    epochs, missed, repeated = period_counts.count_errors(machines.shared_directory)
    outcome = f"in {epochs} epochs, {missed} samples were left out and {repeated} counted twice"
    assert epochs, machines.report()
    assert (missed <= max_lost_batches * period_counts.BATCH_SIZE, repeated) == (True, 0), outcome + machines.report()
    return outcome


def main(minutes: str, pace: str = "sync", seed: str = "0", epochs: str = "0") -> None:
    chance, pauses_by_kind = random.Random(seed), defaultdict[str, list[float]](list)
    returns_s: list[float] = []
    probe = f"import paceline, torch; open({str(Path(sys.executable).resolve())!r})"
    as_root = bool(subprocess.run([*AS_REMOTE_USER, sys.executable, "-c", probe], capture_output=True).returncode)
    print(f"paceline runs as {'root: other users cannot start this Python' if as_root else 'a user'}", flush=True)
    with (
        tempfile.TemporaryDirectory() as directory,
        start_machines(4, Path(directory), firewall=True, as_root=as_root, nat={_GUEST: {}}) as machines,
    ):
        machines.reads_output = False
        if pace == "sync":
            (machines.shared_directory / "large").touch()
        has_periods = parse_pace(pace).averages_parameters
        machines.write("train.py", period_counts.SCRIPT if has_periods else with_sized_schedule(COUNTING_SCRIPT))
        machines.run("--pace", pace, *("--codec", "int8") * has_periods, count=len(_ALL))
        machines.hurry_through(int(epochs))
        began_s = time.monotonic()
        while time.monotonic() < began_s + 60 * float(minutes):
            kind, pause_s, return_s = inject_fault(machines, chance)
            pauses_by_kind[kind].append(pause_s)
            if return_s is not None:
                returns_s.append(return_s)
        wait_for_common_leader(machines)
        faults = sum(map(len, pauses_by_kind.values()))
        if has_periods:
            outcome = finish_with_periods(machines, faults * parse_pace(pace).local_steps * len(_ALL))
        else:
            machines.finish()
            steps, expected = json.loads((machines.shared_directory / "schedule").read_text())
            assert steps == expected, f"the schedule has taken {steps} steps, not {expected}"
            outcome = "each sample counted once per epoch, and the schedule has its length"
    print_pauses(pauses_by_kind)
    if returns_s:
        print(f"from a reboot to the first step: median {median(returns_s):.1f} s, worst {max(returns_s):.1f} s")
    print(f"{faults} faults in {(time.monotonic() - began_s) / 60:.0f} minutes; {outcome}")


if __name__ == "__main__":
    main(*sys.argv[1:])
