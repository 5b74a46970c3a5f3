"""The faults that a generated script causes itself. This file is copied beside the script.

A fault is due while the symbolic link ``injected`` does not exist. paceline neither hides nor protects such a link when
a script restarts.
"""

import json
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

IS_RESTARTED = os.path.islink("injected")
_batches = []


def record_batch(epoch, step, batch):
    _batches.append((epoch, step, batch.tolist()))


def inject_once(fault):
    if not os.path.islink("injected"):
        os.symlink(fault.__name__, "injected")
        fault()


def wait_until_injected():
    """Keeps a faster worker from taking the batches that the faulty one needs to reach its fault."""
    _wait_until(lambda: os.path.islink("injected"))


def kill_worker():
    os.symlink(json.dumps(_batches[-20:]), "last_batches")
    os.kill(os.getpid(), signal.SIGKILL)


def press_ctrl_c():
    processes = _wait_until(lambda: json.loads(_read_run_file("run.json"))["processes"])
    _stop_run([process["pid"] for process in processes if process["role"] == "front"], signal.SIGINT)


def terminate_all():
    """Sends SIGTERM to all processes of this command, which have the same mark from the tests' ``Runner``."""
    mark = f"STARTED_BY_A_TEST={os.environ['STARTED_BY_A_TEST']}".encode()
    pids = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            if mark in Path("/proc", name, "environ").read_bytes().split(b"\0"):
                pids.append(int(name))
    _stop_run(pids, signal.SIGTERM)


def _stop_run(pids, signum):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signum)
    _wait_until(lambda: '"interrupt"' in _read_run_file("events.jsonl"))


def _read_run_file(name):
    (directory,) = Path("runs").glob("[!.]*")
    return (directory / name).read_text()


def _wait_until(condition):
    while not (result := condition()):
        time.sleep(0.01)
    return result
