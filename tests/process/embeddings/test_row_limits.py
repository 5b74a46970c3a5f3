"""Claims about runs whose embedding servers have little memory, or a full disk."""

from __future__ import annotations

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest

from benchmarks.row_memory import ServerMemory, processes_in
from tests.support.embeddings.scripts import DENSE_REFERENCE_SCRIPT, LARGE_TABLES_SCRIPT, checked_result
from tests.support.processes.runner import CommandResult, Runner

pytestmark = pytest.mark.long
ROWS, LIMIT_BYTES = 2_400_000, 270 * 10**6  # 1.3 GB: ten times what a server has left beside torch


def run_with_peak_memory(runner: Runner, *arguments: str) -> tuple[CommandResult, int]:
    """Runs a command of paceline. Also returns the most anonymous bytes that one of its processes had."""
    running, max_bytes = runner.start("-m", "paceline", *arguments, TMPDIR=str(runner.cwd)), 0
    with ThreadPoolExecutor(1) as other:
        ended = other.submit(running.end)
        while wait([ended], 0.2).not_done:
            for process in processes_in(runner.cwd):
                with suppress(psutil.Error):
                    memory = process.memory_info()
                    max_bytes = max(max_bytes, memory.rss - memory.shared)
    return ended.result(), max_bytes


@pytest.mark.timeout(900)
def test_table_larger_than_server_memory_trains_and_resumes(tmp_path: Path) -> None:
    try:
        limit = ServerMemory(tmp_path, LIMIT_BYTES)
    except OSError as error:
        pytest.skip(f"cannot make a cgroup: {error}")
    with limit, closing(Runner(tmp_path, 400.0)) as runner:
        options = "--workers", "2", "--checkpoint-every", "5"
        stopped, before_bytes = run_with_peak_memory(runner, "run", *options, LARGE_TABLES_SCRIPT, str(ROWS), "24", "8")
        assert stopped.code == 130, stopped.out + stopped.err
        resumed, after_bytes = run_with_peak_memory(runner, "resume", "--checkpoint-every", "never")
        assert resumed.code == 0, resumed.out + resumed.err
        assert (limit.kills, limit.peak_bytes > 0.9 * LIMIT_BYTES) == (0, True)
    assert json.loads((tmp_path / "result.json").read_text()) == [ROWS // 2] * 2
    assert max(before_bytes, after_bytes) < 400 * 10**6  # a worker has about 200 MB with any table


@pytest.mark.parametrize("pace", ["sync", "async"])
def test_full_disk_ends_run_and_resume_works_with_space(runner: Runner, pace: str) -> None:
    (small := runner.cwd / "small").mkdir()
    mounted = "unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=10m tmpfs "$0" && exec "$@"', str(small)
    if subprocess.run([*mounted, "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot mount a tmpfs")
    options = "--workers", "2", "--servers", "2", "--pace", pace, "--checkpoint-every", "25"
    full = runner.start_in(
        mounted, "-m", "paceline", "run", *options, DENSE_REFERENCE_SCRIPT, "12", "grow@0", TMPDIR=str(small)
    ).end()
    output = full.out + full.err
    assert full.code > 0, output
    assert "No space left on device" in full.error
    assert "TMPDIR" in full.error
    assert "paceline resume" in output
    assert "SIGBUS" not in output
    assert "takes its place" not in output
    checked_result(runner.python("-m", "paceline", "resume", TMPDIR=str(runner.cwd)), 12)
