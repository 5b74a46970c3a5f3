"""The launcher: starts the processes of a run on this machine, replaces dead ones, and records the run.

The launcher runs in a thread of the program that the user has started (``run_local.py``). A child process, the zygote,
forks the workers and servers. The launcher passes their messages to the ``Coordinator``, which only decides what to do,
and carries out the decisions. Gradients and parameters do not pass through the launcher.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections import deque

import msgspec

from paceline import errors, events
from paceline.core.advice.not_compared import is_comparison_due, not_compared
from paceline.core.advice.script_checks import ScriptChecks
from paceline.core.checkpoint.async_writer import AsyncCheckpointWriter
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.core.launcher.autotuner import Autotuner
from paceline.core.launcher.embedding_server_monitor import RowReports, warning_of_unsaved_rows
from paceline.core.launcher.interrupts import Interrupts
from paceline.core.launcher.last_checkpoint import LastCheckpoint
from paceline.core.launcher.reporter import Failure, UserReports
from paceline.core.launcher.resume_from import first_saved
from paceline.core.launcher.run_processes import FORKSERVER, RunProcesses
from paceline.core.launcher.scale_handler import ScaleAnswers
from paceline.core.launcher.scale_requests import ScaleSocket
from paceline.core.launcher.shared_segments import SharedSegments
from paceline.core.launcher.watchdog import DeadlockCheck, IdleWatch, WaitWatch, Whose
from paceline.core.memory.channel import Channel
from paceline.core.memory.lock import Lock
from paceline.core.memory.run_state import RunState
from paceline.core.process.file_snapshot import DOCUMENT
from paceline.core.process.process_config import ProcessConfig, decode_job
from paceline.core.steps.metrics import seconds_a_step
from paceline.protocol import effects, messages
from paceline.protocol.coordinator import NEVER_WRAPPED, Coordinator, how_ended, why_ended
from paceline.protocol.sync_steps import LEFT
from paceline.system import segment
from paceline.system.machine_limits import usable_cores

_TICK_S = 0.2  # time between two checks for Ctrl-C, output and stuck processes, if no message arrives
# Seconds. A longer gap between two checks means that the launcher was paused (Ctrl-Z); the excess does not count toward
# the hang timeout.
_LONGEST_TICK_S = 0.5
_SOON_S = 0.001
_GRACE_S = 2.0  # how long processes may take to stop after a failure, before they are killed
_FINISHED = messages.Stop("all workers have finished")  # makes parameter servers exit
_INTERRUPTED = messages.Failed("Interrupted", "the run was asked to stop")


class Launcher:
    """Runs one job. ``channel``: the socket to ``forkserver``, the process that forks workers. ``descriptors``: files
    that each forked process inherits, first the shared status board. The caller closes these files."""

    def __init__(
        self,
        setup: ProcessConfig,
        reports: UserReports,
        forkserver: subprocess.Popen[bytes],
        channel: Channel,
        descriptors: tuple[int, ...],
        interrupts: Interrupts,
    ) -> None:
        job = self._job = decode_job(setup.job)
        self._reports, self._forkserver, self._interrupts = reports, forkserver, interrupts
        # Dead workers are not replaced if worker 0 reads all workers' data, or if pipeline stages are remote processes.
        restarts = 0 if job.data == "served" or job.has_remote_stages else job.restarts
        min_workers = None if job.has_remote_stages else job.min_workers
        coordinator = Coordinator(job.workers, job.servers, restarts=restarts, min_workers=min_workers)
        coordinator.parties = tuple(job.parties)
        coordinator.warns_of_no_wrap = "--help" not in setup.args
        self._coordinator, self._answers = coordinator, ScaleAnswers(job, coordinator)
        self._saver = AsyncCheckpointWriter(
            Checkpoints(reports.directory, job.keep), job.workers, reports.note, first_saved(job)
        )
        self._saver.documents[DOCUMENT] = setup.files.without_contents()
        self._checks, self._rows = ScriptChecks(), RowReports(self._saver, setup.resume)
        # True until worker 0 has said whether the first step is that of one process
        self._awaits_comparison = is_comparison_due(job, job.workers) and not setup.resume
        self._stops = 0  # number of handled requests to stop the run
        self._abandoned = ""  # why another thread has asked to end the run as failed; "" if none has
        self._failure: Failure | None = None  # the run's first failure
        self._is_done = False  # True when all workers have finished
        self._looked_s = 0.0  # time of the last check for stuck processes
        self._watched_s = 0.0  # the clock for hang detection, in seconds; leaves out the launcher's pauses
        self._from_forkserver: deque[tuple[messages.AnyMessage, tuple[int, ...]]] = (
            deque()
        )  # unhandled messages from the process that forks workers
        run_state = self._run_state = RunState(segment.attach(descriptors[0]))
        lock = Lock(descriptors[0], run_state.journal)
        self._memories = SharedSegments(run_state, lock)
        self._standstill, self._waits = DeadlockCheck(run_state, lock), WaitWatch(run_state)
        self._watch = IdleWatch(run_state, job.hang_timeout, reports.alarm)
        logs, count = reports.directory / "logs", job.workers + job.servers + job.parties_here
        self._processes = RunProcesses(channel, logs, msgspec.msgpack.encode(setup), descriptors, count)
        self._last_checkpoint = LastCheckpoint(job, run_state, self._processes)
        self._adapter = Autotuner(job, run_state, reports)
        self._control: ScaleSocket | None = None
        try:
            self._control = ScaleSocket(reports.directory)
        except errors.HostError as error:
            self._reports.alarm(errors.warning(error.what, why=error.why))

    def run(self) -> messages.Failed | None:
        """Blocks until all processes have ended. Returns the run's failure, or None if the run has succeeded. Raises
        HostError if the launcher itself has failed."""
        try:
            while self._processes.alive or self._processes.expected:
                self._turn()
            self._saver.close(trim=not self._job.keeps_checkpoints)
            if self._coordinator.was_interrupted:
                self._fail("launcher", 0, _INTERRUPTED)
            failure = self._failure
            if failure is not None and failure[0] == "worker":
                failure = (*failure[:2], self._checks.explain(*failure[1:]))
            if failure is None:
                self._warn_of_unsaved_rows()
            self._reports.conclude(self._coordinator.reason, failure, self._run_state.trained_samples)
            return failure[2] if failure is not None else None
        except Exception as error:
            raise self._reports.broken(error) from error
        finally:
            if self._control is not None:
                self._control.close()
            self._processes.close()
            self._memories.close()
            self._rows.close()

    def abandon(self, reason: str) -> None:
        """Ends the run as failed. Called by the thread that prints progress, if printing raises an error."""
        self._abandoned = reason

    def _warn_of_unsaved_rows(self) -> None:
        if text := warning_of_unsaved_rows(self._job, self._reports.directory, self._reports.trained_s):
            Checkpoints(self._reports.directory).mark_needed()
            self._reports.alarm(text)

    # --- the loop ---

    def _turn(self) -> None:
        for whose in self._processes.ready(_SOON_S if self._from_forkserver else _TICK_S):
            if whose == FORKSERVER:
                self._from_forkserver += self._processes.read(FORKSERVER)
            else:
                self._hear(whose)
        self._hear_forkserver()
        for report in self._rows:
            self._take("launcher", 0, report)
        self._reports.show_steps()
        self._saver.turn(diverges=self._reports.diverges)
        if self._control is not None:
            self._control.turn(self._answer)
        self._adapter.turn(self._answer)
        self._reports.show_output()
        self._look_after()
        self._stop_if_asked()
        if self._processes.are_late:
            self._kill_all()

    def _hear(self, whose: Whose) -> None:
        for message, descriptors in self._processes.read(whose):
            self._take(*whose, message, descriptors)

    def _hear_forkserver(self) -> None:
        """Handles messages of the zygote, which reports each process that it has forked or that has ended.

        If a process has ended, first handles the last messages that it sent: a traceback explains more than an exit
        status. Then undoes the process's unfinished writes to shared memory.
        """
        while self._from_forkserver:
            message, descriptors = self._from_forkserver[0]
            if isinstance(message, messages.Exited):
                self._hear((message.role, message.rank))
                if not self._memories.mend():
                    return  # another process holds the lock: tries again later
            self._from_forkserver.popleft()
            self._take(*FORKSERVER, message, descriptors)
        if not self._processes.have_forkserver:
            self._forkserver_ended(self._forkserver.wait())

    def _take(self, role: str, rank: int, message: messages.AnyMessage, descriptors: tuple[int, ...] = ()) -> None:
        if role == "worker":
            self._standstill.record(rank, message)
            if not self._run_state.leaving[rank] and (text := self._checks.compare(rank, message)):
                self._reports.alarm(text)
            if isinstance(message, messages.Joined):
                self._saver.joined(rank)
        match message:
            case messages.BlockedAt() | messages.DataFingerprint() | messages.Writes() | messages.WeightsLoaded():
                pass
            case messages.GradientFingerprint() | messages.SameSamples() | messages.Plateau():
                pass
            case messages.CheckpointPart():
                self._saver.add_part(rank, message, descriptors[0])
            case messages.RowServers(told=told):
                self._rows.serve(told)
            case messages.Kept(rank=joiner):
                self._processes.send(("worker", joiner), message, descriptors)
                for fd in descriptors:
                    os.close(fd)
            case messages.UserNotice(text=text) if text == NEVER_WRAPPED:
                self._decide(effects.MessageReceived(role, rank, message))
            case messages.UserNotice(text=text, kind=messages.ONCE):
                self._reports.alarm_once(text)
            case messages.UserNotice(text=text, kind=kind):
                self._awaits_comparison &= kind != "compared"
                self._reports.note(kind, text)
            case messages.ForkserverReady(versions=versions):
                self._reports.info.versions = versions
                self._processes.fork_first(self._job.servers, self._job.workers, self._job.parties_here)
            case messages.Forked(role=whose, rank=its, pid=pid):
                self._forked(whose, its, pid, descriptors[0])
            case messages.Exited():
                self._exited(message)
            case messages.Steps(rows=rows):
                self._reports.merger.add(rows, rank)
                self._watch.steps_took(seconds_a_step(rows))
                self._decide(effects.MessageReceived(role, rank, message))
            case messages.Logged(step=step, values=values):
                self._reports.merger.log(step, values)
            case messages.LoggedBehind(epoch=epoch, loss=loss, samples=samples, values=values):
                self._reports.merger.log_behind(epoch, rank, loss, samples, values)
            case messages.Scale():
                self._scale(message)
            case messages.Pass(number=number, steps=steps):
                self._answers.epoch = number + 1
                self._reports.write(events.Epoch(self._reports.now(), number + 1, steps))
            case messages.Interrupt(times=times):
                self._interrupted(times)
            case _:
                self._decide(effects.MessageReceived(role, rank, message))

    def _forked(self, role: str, rank: int, pid: int, fd: int) -> None:
        self._processes.forked(role, rank, pid, fd)
        if role == "server":
            for memory, its in self._memories.of_exchanges():
                self._processes.send((role, rank), memory, (its,))
            if self._is_done:  # training ended while this server was starting
                self._processes.send((role, rank), _FINISHED)
        self._reports.add_process(role, pid, rank)
        if self._processes.expected:
            return
        is_first = self._reports.info.status != "running"
        self._reports.info.status = "running"
        self._reports.write_info()
        if is_first:
            self._reports.started()

    def _exited(self, end: messages.Exited) -> None:
        role, rank = end.role, end.rank
        # Status LEFT normally means that a worker is done, but a new worker also has it until it joins the run.
        has_left = role == "worker" and self._run_state.gone[rank] == LEFT and rank not in self._coordinator.coming
        self._processes.ended(role, rank)
        if role == "worker":
            self._saver.lost(rank, finished=end.status == 0)
            self._reports.merger.left(rank)
            if self._failure is None:
                self._checks.ended(rank)
        if has_left:  # report "finished" on the worker's behalf: it may have died before it could
            self._decide(effects.MessageReceived(role, rank, messages.Finished()))
            self._run_state.wake_all()
        self._decide(end)
        if (role, rank) == ("worker", 0) and self._awaits_comparison and not (has_left or self._failure or self._stops):
            self._awaits_comparison = False  # a replacement does not compare: the others may train on meanwhile
            try:
                self._reports.note("compared", not_compared(self._job, "worker 0 was lost before it had compared"))
            except errors.ConfigError as error:
                self._take("launcher", 0, messages.Failed.of(error))

    def _answer(self, question: messages.AnyMessage) -> messages.AnyMessage:
        """Answers a request of ``paceline scale`` or ``paceline stop``, or of the thread that starts remote workers."""
        if isinstance(question, messages.Failed | messages.UserNotice):
            self._take("launcher", 0, question)
            return messages.Scaled()
        if isinstance(question, messages.Interrupt):
            # Count only one stop request: a second would end the run without a checkpoint.
            if not self._interrupts.times:
                self._interrupts.count(signal.SIGINT)
            return messages.Scaled()
        if isinstance(question, messages.MachineChanged):
            return self._machine_changed(question)
        if not isinstance(question, messages.Scale):
            return messages.Scaled(kind="UsageError", what=f"a run does not answer {type(question).__name__}")
        if self._reports.info.status != "running" or self._failure is not None:
            return messages.Scaled(kind="UsageError", what="the run is starting or ending", why="try again in a moment")
        answer = self._answers.answer(question)
        if answer.kind or (question.workers is None and question.servers is None):
            return answer
        try:
            for rank in range(self._coordinator.wanted, question.workers or 0):
                self._memories.reserve_place(rank)
        except errors.HostError as error:
            return messages.Scaled.refused(messages.Failed.of(error))
        self._take("launcher", 0, question)
        return answer

    def _machine_changed(self, change: messages.MachineChanged) -> messages.Scaled:
        """Adds a remote machine's worker when the machine reconnects, or drops it at once when the machine is lost."""
        rank, whose = change.rank, ("worker", change.rank)
        if self._coordinator.has(rank) == change.is_back:
            return messages.Scaled()
        if self._reports.info.status != "running" or self._failure is not None:
            return messages.Scaled(kind="UsageError", what="the run is starting or ending")
        if change.is_back:
            try:
                self._memories.reserve_place(rank)
            except errors.HostError as error:
                return messages.Scaled.refused(messages.Failed.of(error))
            self._decide(change)
            self._run_state.wanted = self._coordinator.wanted
        elif whose in self._processes.alive:
            self._take(*whose, messages.Failed("NotBack", f"worker {rank} on {change.machine} is lost"))
            self._processes.kill(*whose)
        return messages.Scaled(kind="UsageError", what="the change has begun")

    def _scale(self, wish: messages.Scale) -> None:
        """Changes the number of workers or servers, as ``paceline scale`` has requested."""
        for text in self._answers.answer(wish).told:
            self._reports.note("scale", text)
        if wish.workers is not None:
            threads = self._job.threads_at_home(usable_cores(), wish.workers)
            setup = msgspec.msgpack.decode(self._processes.setup, type=ProcessConfig)
            self._processes.setup = msgspec.msgpack.encode(msgspec.structs.replace(setup, threads=threads))
            self._run_state.wanted = wish.workers
        self._decide(wish)
        self._reports.write_numbers(self._coordinator.wanted, self._coordinator.wanted_servers)

    # --- the coordinator's decisions ---

    def _decide(self, event: effects.CoordinatorEvent) -> None:
        """Passes a message or the end of a process to the coordinator, and carries out the coordinator's decisions."""
        run_state = self._run_state
        for effect in self._coordinator.handle(event):
            match effect:
                case effects.Allocate():
                    self._allocate(effect)
                case effects.GiveMemory(rank=rank, number=number):
                    memory, fd = self._memories[number]
                    self._processes.send(("worker", rank), memory, (fd,))
                case effects.AddProcess(role="server") | effects.Replace(role="server" | "party"):
                    self._processes.fork(effect.role, effect.rank)
                case effects.Replace(rank=rank):
                    self._tell_death(rank, for_good=False)
                    self._processes.fork("worker", rank)
                case effects.AddProcess(rank=rank):
                    run_state.mark_joining(rank, self._coordinator.collectives)
                    self._processes.fork("worker", rank)
                case effects.SetServers(server_group=server_group, kept=kept):
                    run_state.server_group, run_state.kept_servers = server_group, kept
                    run_state.wake_all()
                    if self._reports.info.servers != self._coordinator.wanted_servers:
                        self._reports.write_numbers(self._coordinator.wanted, self._coordinator.wanted_servers)
                case effects.AskToLeave(rank=rank):
                    run_state.leaving[rank] = 1
                case effects.GiveUp(rank=rank):
                    self._give_up(rank)
                    run_state.wanted = self._coordinator.wanted
                case effects.ShowMessage(kind="interrupt", text=text) if self._interrupts.has_ctrl_c:
                    self._reports.note("interrupt", f"{text}; press Ctrl-C again to quit at once")
                case effects.ShowMessage(kind=kind, text=text, role=role, rank=about, ends_run=ends_run):
                    self._reports.note(kind, text, role, about, ends_run=ends_run)
                case effects.Abort(role=role, rank=rank, failure=failure):
                    # Record the failure before workers stop, since only the first failure is reported.
                    self._fail(role, rank, failure)
                    if self._last_checkpoint.begin(role, failure, self._reports.trained_s):
                        self._give_up(rank)
                        self._processes.end_within(self._watch.stop_s)
                    else:
                        self._abort(failure)
                case effects.StopServers():
                    self._is_done = True
                    self._processes.send_all(("server",), _FINISHED)
                    run_state.wake_all()
                    for role, rank in self._processes.alive:
                        if role == "party":  # a process of another data owner would not exit by itself
                            self._processes.kill(role, rank)

    def _allocate(self, effect: effects.Allocate) -> None:
        request = effect.request
        try:
            self._memories.make(request)
        except errors.HostError as error:
            self._decide(effects.MessageReceived("launcher", 0, messages.Failed.of(error)))
            return
        memory, fd = self._memories[request.number]
        if effect.servers:  # sent to servers first, so that they are ready for the workers' gradients
            self._processes.send_all(("server",), memory, (fd,))
        for rank in effect.workers:
            self._processes.send(("worker", rank), memory, (fd,))
        if request.kind == "exchange":
            groups = self._reports.wrapped(request.what, self._memories.size_bytes(request.number))
            self._answers.groups = groups or self._answers.groups

    def _give_up(self, rank: int) -> None:
        self._saver.lost(rank, finished=True)  # checkpoints no longer wait for this worker
        self._tell_death(rank, for_good=True)

    def _tell_death(self, rank: int, *, for_good: bool) -> None:
        self._memories.mend()
        self._reports.merger.lost(rank, self._run_state.trained_samples[rank])
        self._run_state.mark_dead(rank, for_good=for_good)

    def _fail(self, role: str, rank: int, failure: messages.Failed) -> None:
        self._failure = self._failure or (role, rank, failure)

    # --- stopping ---

    def _abort(self, failure: messages.Failed) -> None:
        self._run_state.set_abort()
        self._processes.send_all(("server", "worker"), messages.Stop(failure.what))
        self._processes.end_within(_GRACE_S)

    def _look_after(self) -> None:
        """Kills stuck processes. The launcher then replaces them as after a crash."""
        now_s = time.monotonic()
        if now_s < self._looked_s + _TICK_S:
            return
        self._watched_s += min(now_s - self._looked_s, _LONGEST_TICK_S)
        self._looked_s = now_s
        self._memories.mend()  # undoes a dead worker's unfinished writes to shared memory
        alive = self._processes.alive
        if (waiting := self._waits.news(alive, self._watched_s)) is not None:
            self._reports.write(waiting)
        if self._failure is not None or self._stops:
            return
        if (failure := self._standstill.find_deadlock(alive, self._watched_s)) is not None:
            self._take("launcher", 0, failure)
            return
        for (role, rank), what in self._watch.stuck(alive, self._watched_s):
            self._reports.note("stuck", f"{role} {rank} {what}: it is killed (--hang-timeout)", role, rank)
            self._processes.kill(role, rank)

    def _stop_if_asked(self) -> None:
        if self._last_checkpoint.has_ended() and self._failure is not None:
            self._abort(self._failure[2])  # ends the parameter servers
        while self._interrupts.for_scripts:
            number = self._interrupts.for_scripts.popleft()
            if not self._processes.signal_scripts(number):
                self._interrupts.count(number)
        if self._interrupts.times > self._stops:
            self._interrupted(self._interrupts.times)
        if self._abandoned:
            self._take("launcher", 0, messages.Failed("PacelineError", self._abandoned))
            self._abandoned = ""
            self._processes.end_within(0.0)

    def _interrupted(self, times: int) -> None:
        """Handles Ctrl-C or SIGTERM. After the first, workers finish their step. After the second, they are killed."""
        self._stops, self._saver.is_automatic = max(times, self._stops), False
        self._run_state.set_interrupt(self._interrupts.number or signal.SIGTERM)
        self._decide(messages.Interrupt(times))
        self._processes.end_within(self._watch.stop_s if times == 1 else 0.0)

    def _kill_all(self) -> None:
        if self._stops == 1:
            self._reports.note("interrupt", f"workers have not stopped within {self._watch.stop_s:.0f} s; ending them")
        if self._stops:
            why = "the workers did not stop in time"
            if self._stops > 1:
                why = "a second Ctrl-C or signal ended the workers at once"
            self._fail("launcher", 0, msgspec.structs.replace(_INTERRUPTED, why=why))
        self._processes.kill_all()

    def _forkserver_ended(self, status: int) -> None:
        what = f"the process that starts workers (pid {self._forkserver.pid}) {how_ended(status)}"
        self._fail("zygote", 0, messages.Failed("HostError", what, why_ended(status), "dmesg | tail"))
        self._processes.give_up()
