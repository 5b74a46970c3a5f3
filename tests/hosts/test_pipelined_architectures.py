"""Models of Transformers on three machines that share nothing, against one process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file

from tests.support.hosts.machines import start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None, reason="sshd is not installed (openssh-server)"),
]


@pytest.mark.parametrize("case", ["llama-lora-bfloat16-checkpointing", "qwen-tied", "gpt2-lora", "t5-lora", "vit"])
def test_architecture_on_three_machines_equals_one_process(case: str, tmp_path: Path) -> None:
    architectures = pytest.importorskip("tests.support.layouts.architectures")
    if why := unavailable_reason():
        pytest.skip(why)
    with start_machines(3, tmp_path) as machines:
        machines.write("train.py", Path(architectures.__file__).read_text())
        options = "--hosts", "localhost,10.77.0.2,10.77.0.3", "--layout", "pipeline:3:2", "--checkpoint-every", "2"
        ended = machines.paceline(0, "run", *options, "train.py", case).end()
    assert (ended.code, "stages idle" in ended.out) == (0, True), ended.out + ended.err
    assert ended.out.count("warning:") == ("lora" in case), "only a merged model is evaluated in the worker"
    subprocess.run([sys.executable, architectures.__file__, case], cwd=tmp_path, check=True)
    actual, expected = (load_file(directory / "results.safetensors") for directory in (machines.disks[0], tmp_path))
    architectures.assert_same_results(actual, expected, case)
