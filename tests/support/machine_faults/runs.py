"""Plays the user of a planned run as the manual advises, and injects the plan's faults."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.acceptance.terminals import Terminal
from tests.acceptance.user import User, open_user
from tests.support.machine_faults.oracles import list_problems
from tests.support.machine_faults.plans import OUTAGES, REBOOTS, Fault, RunPlan
from tests.support.timeouts import scaled_timeout

_DISK_MB = 200
_SILENCE_S = 100  # a run hangs if its scripts note nothing for this long, without a fault
_COMMAND_S = 100  # for a command or a process that is about to end
_RETURN_S = 60  # until a machine trains again


def check_plan(plan: RunPlan, directory: Path) -> list[str]:
    """Runs the plan, and returns what went wrong, each as "kind: details". Logs stay in ``directory``."""
    can_be_behind_nat = plan.starter == "invite" and all(fault.kind != "address" for fault in plan.faults)
    guests = range(1, plan.num_machines) if can_be_behind_nat else ()
    with open_user(plan.num_machines, directory, guests, firewall=plan.starter == "ssh", disk_mb=_DISK_MB) as user:
        run = FaultyRun(plan, user)
        try:
            run.play()
        except AssertionError as error:
            (directory / "failure.txt").write_text(f"{error}\n{user.machines.report()}")
            return [*run.problems, f"{str(error).splitlines()[0]} ({run.describe_command()})"]
        return run.problems + list_problems(plan, run.notes, user.machines, run.online)


class FaultyRun:
    """``notes``: those of ``scripts/notes.py``, oldest first. ``online``: the machines on the network."""

    def __init__(self, plan: RunPlan, user: User) -> None:
        self.notes: list[dict] = []
        self.problems: list[str] = []
        self.online = set(range(plan.num_machines))
        self._plan = plan
        self._user = user
        self._machines = user.machines
        self._absent = {fault.machine for fault in plan.faults if fault.kind == "join"}  # online, but not in the run
        self._addresses = [host.address for host in user.machines.hosts]
        self._commands: dict[int, Terminal] = {}  # the last run, resume, attach or join on each machine
        self._invitations: dict[int, str] = {}
        self._notes_path = user.machines.shared_directory / "notes"
        self._notes_path.touch()
        self._read_bytes = 0
        self._active_s = time.monotonic()  # of the last note, or of the last fault's end
        for script in Path(__file__).with_name("scripts").glob("*.py"):
            shutil.copy(script, user.project)

    def play(self) -> None:
        """Returns when the run has ended. Raises AssertionError if it dies or hangs."""
        self._start()
        previous, since = None, 0
        for fault in self._plan.faults:
            if fault.kind in (*OUTAGES, "leave"):  # one machine is away at a time
                self._await_recovery(previous, since)
            self._await_run(lambda: False, fault.pause_s if previous else 0)
            self._await_epochs(fault.epochs)
            if self._is_in_last_epoch():
                self._log(f"too late for {fault}")
                break
            self._log(f"begin {fault}")
            self._inject(fault)
            self._log(f"end {fault}")
            previous, since = fault, len(self.notes)
            self._active_s = time.monotonic()
        if self._plan.awaits_recovery:
            self._await_recovery(previous, since)
        (self._machines.shared_directory / "hurry").touch()
        self._await_end()

    def describe_command(self) -> str:
        """Returns the exit code of the first machine's command, and the run's last error."""
        logs = [path for home in self._machines.working_directories for path in home.glob("runs/**/coordinator.log")]
        output = "\n".join([*(path.read_text(errors="replace") for path in logs), self._commands[0].output])
        errors = re.findall(r"^error: .*", output, re.MULTILINE) or ["no error"]
        return f"exit code {self._commands[0].exit_code}, {errors[-1][:200]}"

    # --- the user's commands ---

    def _start(self) -> None:
        plan = self._plan
        where = f"--hosts {self._list_hosts()} {shlex.join(self._machines.port_options)}"
        if plan.starter == "invite":
            where = f"--open --min-hosts {len(self._members)}"
            where += f" --workers {plan.num_machines}" * (plan.script == "ddp")
        arguments = shlex.join([f"at:{self._machines.shared_directory}", json.dumps(vars(plan.settings))])
        self._type(f"paceline run {where} {plan.options} train_{plan.script}.py {arguments}")
        if plan.starter == "invite":
            self._commands[0].wait_for("paceline invite")
            for machine in sorted(self._members - {0}):
                self._join(machine)

    def _type(self, command: str, machine: int = 0) -> None:
        self._log(f"host{machine}$ {command}")
        self._commands[machine] = self._user.type(command, machine)

    def _join(self, machine: int) -> None:
        if machine not in self._invitations:
            self._invitations[machine] = self._user.invite()
        path = self._machines.shared_directory / f"invitation-{machine}"
        path.write_text(self._invitations[machine])
        self._type(f"paceline join --yes --invitation {path}", machine)

    def _list_hosts(self) -> str:
        """A DDP script keeps its number of workers, so the first machine takes those of the missing ones."""
        num_local = 1 + (self._plan.num_machines - len(self._members)) * (self._plan.script == "ddp")
        first = f"localhost:{num_local}" if num_local > 1 else "localhost"
        return ",".join(self._addresses[machine] if machine else first for machine in sorted(self._members))

    def _add_or_remove(self, machine: int) -> None:
        self._absent ^= {machine}
        if self._plan.starter == "ssh":
            self._user.type(f"paceline scale --hosts {self._list_hosts()}")
        elif machine in self._absent:
            if not self._commands[machine].has_ended:
                self._commands[machine].press_ctrl_c()
        else:
            self._poll(lambda: machine not in self._commands or self._commands[machine].has_ended, _COMMAND_S)
            self._join(machine)

    def _stop(self) -> None:
        command = self._commands[0]
        command.press_ctrl_c()
        assert self._poll(lambda: command.has_ended, scaled_timeout(_COMMAND_S)), "hang: Ctrl-C ends nothing"
        has_workers = any(name.startswith("paceline:w") for name in self._list_processes(self.online))
        if has_workers and self._plan.starter == "ssh":  # the command only watched a run that another machine leads
            self._user.type("paceline stop").wait_for_exit()
        elif command.exit_code != 130 and not self._has_script_ended():
            self.problems.append(f"stop: {self.describe_command()}")

    def _resume(self) -> None:
        moved = {
            machine for machine, host in enumerate(self._machines.hosts) if host.address != self._addresses[machine]
        }
        if self._plan.starter == "invite":  # an invitation has the first machine's old address
            self._type(f"paceline resume --min-hosts {1 if 0 in moved else len(self._members)}")
        elif moved or len(self.online) < self._plan.num_machines:
            self._type(f"paceline resume --hosts {self._list_hosts()}")
        else:
            self._type("paceline resume")

    def _continue_after_reboot(self, machine: int) -> None:
        if self._plan.starter == "invite":
            self._join(machine) if machine else self._resume()
        elif self._members == {0}:
            self._resume()
        elif self._members == {machine}:
            self._type("paceline resume", machine)
        elif machine == 0 or not self._poll(lambda: self._list_processes({machine}), 15):
            self._type("paceline attach", machine)

    # --- faults ---

    def _inject(self, fault: Fault) -> None:
        if fault.kind == "kill":
            pids = [note["pid"] for note in self._find("start")]
            for pid in sorted(self._machines.process_names(fault.machine).keys() & pids)[:1]:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        elif fault.kind == "ctrl_c":
            self._stop()
            time.sleep(fault.duration_s)
            if not self._has_script_ended():
                self._resume()
        elif fault.kind == "disk":
            with self._machines.full_disk(fault.machine):  # the script does not retry saving its last model
                self._poll(self._is_in_last_epoch, fault.duration_s)
        elif fault.kind in OUTAGES:
            self._interrupt_machine(fault)
        else:
            self._add_or_remove(fault.machine)
            if fault.duration_s and not self._poll(self._has_script_ended, fault.duration_s):
                self._add_or_remove(fault.machine)

    def _interrupt_machine(self, fault: Fault) -> None:
        self.online.remove(fault.machine)
        with self._outage(fault):
            self._poll(lambda: False, fault.duration_s or 0)
        if fault.duration_s is not None:
            self._machines.hosts[fault.machine].plug()
            self.online.add(fault.machine)
            if fault.kind in REBOOTS and not self._has_script_ended():
                self._continue_after_reboot(fault.machine)

    @contextmanager
    def _outage(self, fault: Fault) -> Iterator[None]:
        machines, machine = self._machines, fault.machine
        if fault.kind in ("sleep", "address"):
            with machines.sleep(machine):
                yield
                if fault.kind == "address":
                    network, _, number = self._addresses[machine].rpartition(".")
                    self._addresses[machine] = f"{network}.{int(number) + 10}"
                    machines.change_address(machine, self._addresses[machine])
        else:
            begin = {"power": machines.lose, "shutdown": machines.shut_down}.get(fault.kind)
            begin(machine) if begin else machines.hosts[machine].unplug()
            yield

    # --- waiting ---

    def _await_epochs(self, epochs: float) -> None:
        since = len(self.notes)
        if epochs == int(epochs):
            self._await_run(lambda: any(note["epoch"] >= epochs for note in self._find("evaluation", since)))
        else:
            self._await_run(lambda: any(note["epochs_done"] >= epochs for note in self._find("batch")[-3:]))

    def _await_recovery(self, fault: Fault | None, since: int) -> None:
        """Waits until all machines train. The fault's machine must, unless ``--auto`` may have dropped it."""

        def trains(machine: int) -> bool:
            return len({note["weights"] for note in self._find("after", since) if note["machine"] == machine}) > 3

        is_cut_off = self._plan.starter == "invite" and self._addresses[0] != self._machines.hosts[0].address
        expected = {0} if is_cut_off else self._members
        self._await_run(lambda: all(map(trains, expected)), scaled_timeout(_RETURN_S))
        must_train = fault and fault.machine in expected and "--auto" not in self._plan.options
        if must_train and not trains(fault.machine) and not self._has_script_ended():
            self.problems.append(f"return: machine {fault.machine} does not train after {fault}")

    def _await_end(self) -> None:
        self._await_run(lambda: False)
        self._log("the script has ended")
        if 0 in self.online:
            if not self._poll(lambda: self._commands[0].has_ended, scaled_timeout(_COMMAND_S)):
                self.problems.append("hang: the first machine's command does not end")
            elif self._commands[0].exit_code != 0 and not self._was_command_ended_by_reboot():
                self.problems.append(f"exit: {self.describe_command()}")
        if self._plan.starter == "invite":
            self._end_late_guests()
        if not self._poll(lambda: not self._list_processes(self.online), scaled_timeout(_COMMAND_S / 2)):
            self.problems.append(f"left: {self._list_processes(self.online)}")
        if 0 in self.online and any(note["is_main"] and note["machine"] for note in self._find("end")):
            self._user.type("paceline runs show").wait_for_exit()  # fetches the results

    def _end_late_guests(self) -> None:
        """An invited machine that has missed the run's end waits for a resume, until its user presses Ctrl-C."""
        late = self.online - {0} - {note["machine"] for note in self._find("end")}
        commands = [self._commands[guest] for guest in late & self._commands.keys()]
        for _ in range(2):  # the first Ctrl-C waits for the end of a step
            self._poll(lambda: all(command.has_ended for command in commands), 5)
            for command in (each for each in commands if not each.has_ended):
                command.press_ctrl_c()

    def _was_command_ended_by_reboot(self) -> bool:
        has_rebooted = any(fault.kind in REBOOTS and fault.machine == 0 for fault in self._plan.faults)
        return has_rebooted and self._commands[0].exit_code in (-signal.SIGKILL, 129, 143)

    def _await_run(self, condition: Callable[[], object], timeout_s: float = float("inf")) -> None:
        """Waits for the condition or the script's end. Raises AssertionError if the run has died or hangs."""

        def is_done() -> bool:
            if condition() or self._has_script_ended():
                return True
            silence_s = time.monotonic() - self._active_s
            if silence_s > 12 and self._commands[0].has_ended:
                assert self._list_processes(self.online if self._plan.starter == "ssh" else {0}), "death: no process"
            assert silence_s < scaled_timeout(_SILENCE_S), f"hang: no step for {silence_s:.0f} s"
            return False

        self._poll(is_done, timeout_s)

    def _poll(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Reads new notes until the condition holds. Returns False after the timeout."""
        end_s = time.monotonic() + timeout_s
        while True:
            self._read_notes()
            if condition():
                return True
            if time.monotonic() >= end_s:
                return False
            time.sleep(0.1)

    # --- what the machines do ---

    @property
    def _members(self) -> set[int]:
        return self.online - self._absent

    def _read_notes(self) -> None:
        with self._notes_path.open("rb") as file:
            file.seek(self._read_bytes)
            lines = [line for line in file if line.endswith(b"\n")]
        self._read_bytes += sum(map(len, lines))
        self.notes += map(json.loads, lines)
        if lines and any(note["machine"] in self.online for note in self.notes[-len(lines) :]):
            self._active_s = time.monotonic()

    def _find(self, what: str, since: int = 0) -> list[dict]:
        return [note for note in self.notes[since:] if note["what"] == what]

    def _has_script_ended(self) -> bool:
        return any(note["is_main"] and note["machine"] in self.online for note in self._find("end"))

    def _is_in_last_epoch(self) -> bool:
        return any(note["epoch"] == self._plan.settings.epochs for note in self._find("batch")[-3:])

    def _list_processes(self, machines: set[int]) -> list[str]:
        return [name for machine in machines for name in self._machines.process_names(machine).values()]

    def _log(self, text: str) -> None:
        with (self._machines.shared_directory / "story.txt").open("a") as story:
            print(time.strftime("%H:%M:%S"), f"after {len(self.notes)} notes:", text, file=story)
