"""Claims about runs whose row servers have little memory, or a full disk."""

from __future__ import annotations

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest

from benchmarks.row_memory import ServerMemory, processes_in
from tests.support.embeddings.scripts import LARGE, TWINS, result
from tests.support.processes.runner import Ended, Runner

pytestmark = pytest.mark.long
ROWS, LIMIT_BYTES = 2_400_000, 270 * 10**6  # 1.3 GB: ten times what a server has left beside torch


def watched(runner: Runner, *arguments: str) -> tuple[Ended, int]:
    """Runs a command of paceline. Also returns the most anonymous bytes that one of its processes had."""
    running, max_bytes = runner.start("-m", "paceline", *arguments, TMPDIR=str(runner.folder)), 0
    with ThreadPoolExecutor(1) as other:
        ended = other.submit(running.end)
        while wait([ended], 0.2).not_done:
            for process in processes_in(runner.folder):
                with suppress(psutil.Error):
                    memory = process.memory_info()
                    max_bytes = max(max_bytes, memory.rss - memory.shared)
    return ended.result(), max_bytes


@pytest.mark.timeout(900)
def test_a_table_much_larger_than_the_memory_of_its_server_is_trained_saved_and_resumed(tmp_path: Path) -> None:
    try:
        limit = ServerMemory(tmp_path, LIMIT_BYTES)
    except OSError as error:
        pytest.skip(f"cannot make a cgroup: {error}")
    with limit, closing(Runner(tmp_path, 400.0)) as runner:
        options = "--workers", "2", "--checkpoint-every", "5"
        stopped, before_bytes = watched(runner, "run", *options, LARGE, str(ROWS), "24", "8")
        assert stopped.code == 130, stopped.out + stopped.err
        resumed, after_bytes = watched(runner, "resume", "--checkpoint-every", "never")
        assert resumed.code == 0, resumed.out + resumed.err
        assert (limit.kills, limit.peak_bytes > 0.9 * LIMIT_BYTES) == (0, True)
    assert json.loads((tmp_path / "result.json").read_text()) == [ROWS // 2] * 2
    assert max(before_bytes, after_bytes) < 400 * 10**6  # a worker has about 200 MB with any table


@pytest.mark.parametrize("pace", ["sync", "async"])
def test_a_full_disk_ends_the_run_and_it_continues_with_room(runner: Runner, pace: str) -> None:
    (small := runner.folder / "small").mkdir()
    mounted = "unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=10m tmpfs "$0" && exec "$@"', str(small)
    if subprocess.run([*mounted, "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot mount a tmpfs")
    options = "--workers", "2", "--servers", "2", "--pace", pace, "--checkpoint-every", "25"
    full = runner.start_in(mounted, "-m", "paceline", "run", *options, TWINS, "12", "grow@0", TMPDIR=str(small)).end()
    said = full.out + full.err
    assert full.code > 0, said
    assert "No space left on device" in full.error
    assert "TMPDIR" in full.error
    assert "paceline resume" in said
    assert "SIGBUS" not in said
    assert "takes its place" not in said
    result(runner.python("-m", "paceline", "resume", TMPDIR=str(runner.folder)), 12)
