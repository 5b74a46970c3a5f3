"""Under torchrun, runs a rank's part of the trial run of ``--pace auto`` in a child process.

torchrun would count the end of a rank as a failure. So the rank waits for the real run, while a second process with the
same command line joins the trial.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from typing import Any, Self

from paceline.errors import ScriptError

TRIAL_PARENT_ENV_VAR = "_PACELINE_TRIAL_PARENT"  # set in the child: the pid of its rank
TRIAL_STORE_KEY = "trial"  # in torch's store: the ``TorchrunCoordinatorHandle`` of the current trial, or nothing


class TrialProcess:
    """Context manager. Prints the process's output only if the script's error ends the job."""

    def __init__(self, store: Any) -> None:
        self._store = store
        self._current_trial = b""
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self._output = tempfile.TemporaryFile()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()
        with self._output:
            if isinstance(error, ScriptError):
                self._output.seek(0)
                sys.stdout.write(self._output.read().decode(errors="replace"))

    def follow_store(self) -> bool:
        """Ends the process of a trial that is over, and starts one if rank 0 has published a new trial. Returns
        True while a process runs."""
        trial = self._store.get(TRIAL_STORE_KEY) if self._store.check([TRIAL_STORE_KEY]) else b""
        if trial == self._current_trial:
            return self.is_running
        self._current_trial = trial
        self.close()
        if trial:
            # With the second variable, rank 0 connects to the store instead of serving it (torch 2.13).
            variables = {TRIAL_PARENT_ENV_VAR: str(os.getpid()), "TORCHELASTIC_USE_AGENT_STORE": "True"}
            self._process = subprocess.Popen(
                [sys.executable, *sys.orig_argv[1:]],
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        return self.is_running

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def close(self) -> None:
        if self._process is not None and self.is_running:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
