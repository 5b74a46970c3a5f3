"""How fast is one unchanged script under paceline and under torchrun, and how soon does it train again after a kill?

    python -m benchmarks.ddp_scripts --jobs mlp,gpt,trainer
    python -m benchmarks.ddp_scripts --jobs fsdp2,zero,tensor,pipeline --rounds 5 --seconds 1
    python -m benchmarks.ddp_scripts --jobs tiny --restart-after 1000,100000

Both runs have 2 ranks with one thread each. They are started once, and take turns with the same number of steps.
Figures are medians, with the lowest and the highest.
"""

from __future__ import annotations

import argparse
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from benchmarks.harness.option_types import names, positive
from benchmarks.workloads.ddp_training import NUMBER
from benchmarks.workloads.sharded_training import SHARDED_KINDS

_JOBS = ("mlp", "mlp10m", "cnn", "gpt", "trainer", "tiny", "tiny_trainer", *SHARDED_KINDS)
_ROOT = Path(__file__).resolve().parent.parent
_LAUNCHERS = {
    "torchrun": ("-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"),
    "paceline": ("-m", "paceline", "run", "--script-kind", "ddp"),
}
_TIMEOUT_S = 3600.0


class GatedRun:
    """A run whose ranks take steps only when they are told to."""

    def __init__(self, listener: socket.socket, directory: Path) -> None:
        self._listener, self._directory = listener, directory
        self._rank_sockets = list[socket.socket]()
        self._pids, self._step_limit = list[int](), 0
        self.allow_steps(1)

    def start(self, arguments: Sequence[str]) -> None:
        """Returns when all ranks have taken their first step, or have come back to their last one."""
        environment = os.environ | {"PYTHONPATH": str(_ROOT), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        with (self._directory / "output").open("a") as output:
            self.process = subprocess.Popen(
                [sys.executable, *arguments], cwd=self._directory, env=environment, stdout=output, stderr=output
            )
        self._rank_sockets = [self._accept(), self._accept()]
        self._pids = [self._receive_pid(rank_socket) for rank_socket in self._rank_sockets]

    def _accept(self) -> socket.socket:
        while self.process.poll() is None:
            try:
                rank_socket, _ = self._listener.accept()
            except TimeoutError:
                continue
            rank_socket.settimeout(_TIMEOUT_S)
            return rank_socket
        raise RuntimeError((self._directory / "output").read_text())

    def _receive_pid(self, rank_socket: socket.socket) -> int:
        if not (data := rank_socket.recv(NUMBER.size)):
            self.process.wait(60)
            raise RuntimeError((self._directory / "output").read_text())
        return int(NUMBER.unpack(data)[0])

    def allow_steps(self, count: int) -> None:
        self._step_limit += count
        (self._directory / "gate.limit").write_text(str(self._step_limit))
        for rank_socket in self._rank_sockets:
            rank_socket.sendall(b".")

    def time_steps(self, count: int) -> float:
        start_s = time.monotonic()
        self.allow_steps(count)
        self._pids = [self._receive_pid(rank_socket) for rank_socket in self._rank_sockets]
        return time.monotonic() - start_s

    def time_replacement(self) -> float:
        """Kills a worker. Returns the seconds until the next step is finished."""
        start_s = time.monotonic()
        os.kill(self._pids[0], signal.SIGKILL)
        self._rank_sockets[0].close()
        self._rank_sockets[0] = self._accept()
        self._receive_pid(self._rank_sockets[0])
        self.time_steps(1)
        return time.monotonic() - start_s

    def time_resume(self) -> float:
        """Stops the run by Ctrl-C. Returns the seconds from ``paceline resume`` until the next step is finished."""
        self.process.send_signal(signal.SIGINT)
        time.sleep(1)  # until the workers know of the signal: they stop after their next step
        self.allow_steps(1)
        self.process.wait(60)
        start_s = time.monotonic()
        self.start(("-m", "paceline", "resume"))
        self.time_steps(1)
        return time.monotonic() - start_s

    def stop(self) -> None:
        for rank_socket in self._rank_sockets:
            rank_socket.close()
        try:
            self.process.wait(30)
        except subprocess.TimeoutExpired:
            self.process.terminate()


@contextmanager
def started_run(launcher: str, job: str) -> Iterator[GatedRun]:
    with tempfile.TemporaryDirectory(prefix="ddp-scripts-") as directory, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path := f"{directory}/gate")
        listener.listen()
        listener.settimeout(1)
        run, script = GatedRun(listener, Path(directory)), str(_ROOT / "benchmarks/workloads/ddp_training.py")
        groups = ("--process-groups", "torch") if launcher == "paceline" and job in SHARDED_KINDS else ()
        try:
            run.start((*_LAUNCHERS[launcher], *groups, "--nproc-per-node", "2", script, job, path))
            yield run
        finally:
            run.stop()


def compare_speed(job: str, rounds: int, seconds: float) -> str:
    with ExitStack() as stack:
        runs = {launcher: stack.enter_context(started_run(launcher, job)) for launcher in _LAUNCHERS}
        num_warm_up_steps = 5 if job in SHARDED_KINDS else 20
        warm_up_s = {launcher: run.time_steps(num_warm_up_steps) for launcher, run in runs.items()}
        steps = max(round(seconds / warm_up_s["torchrun"] * num_warm_up_steps), 3)
        rates = {launcher: list[float]() for launcher in runs}
        for number in range(rounds):
            for launcher in list(runs)[:: (-1) ** number]:
                rates[launcher].append(steps / runs[launcher].time_steps(steps))
    ratios = [rate / rival for rate, rival in zip(rates["paceline"], rates["torchrun"], strict=True)]
    speeds = ", ".join(f"{launcher} {_format_spread(values, 1)}" for launcher, values in rates.items())
    return f"{job}: {_format_spread(ratios, 2)} times torchrun; steps/s: {speeds}"


def time_restarts(job: str, steps: int, rounds: int) -> str:
    with started_run("paceline", job) as run:
        trained_s = run.time_steps(steps)
        replacements = [run.time_replacement() for _ in range(rounds)]
        resumes = [run.time_resume() for _ in range(rounds)]
    return (
        f"{job}, after {steps:,} steps in {trained_s:.0f} s: seconds until the next step after a kill "
        f"{_format_spread(replacements, 1)}, after paceline resume {_format_spread(resumes, 1)}"
    )


def _format_spread(values: Sequence[float], digits: int) -> str:
    return f"{median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--jobs", type=names(_JOBS), default=["mlp", "gpt", "trainer"], help=f"of {','.join(_JOBS)}")
    parser.add_argument("--rounds", type=positive(int), help="default: 9 of speed, 3 of restarts")
    parser.add_argument("--seconds", type=positive(float), default=2.0, help="of torchrun's turn (default 2)")
    parser.add_argument(
        "--restart-after",
        type=lambda text: [int(number) for number in text.split(",")],
        metavar="STEPS,...",
        help="measure restarts after these numbers of steps, in place of speed",
    )
    options = parser.parse_args()
    if options.restart_after and {*options.jobs} & {*SHARDED_KINDS}:
        parser.error("--restart-after replaces a single rank, which torch's process groups do not allow")
    for job in options.jobs:
        if options.restart_after is None:
            print(compare_speed(job, options.rounds or 9, options.seconds), flush=True)
        for steps in options.restart_after or ():
            print(time_restarts(job, steps, options.rounds or 3), flush=True)


if __name__ == "__main__":
    main()
