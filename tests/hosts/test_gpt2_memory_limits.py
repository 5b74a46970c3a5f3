"""GPT-2 (124 million parameters, 498 MB) is fine-tuned under memory limits at which plain PyTorch is killed.
So is a Llama whose weights alone exceed each host's limit.

GPT-2's runs save checkpoints, lose a process, and are stopped and resumed. All end with the loss of one process without
a limit. A limit is a cgroup, which covers all processes of a host and their shared memory. ``pytest -s`` shows peaks.
"""

from __future__ import annotations

import json
import os
import re
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from benchmarks.harness.peak_memory import SAMPLE_INTERVAL_S
from benchmarks.harness.row_memory import MemoryCgroup
from tests.support.hosts.machines import start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER
from tests.support.processes.runner import CommandResult, Runner, RunningCommand

pytestmark = [pytest.mark.long, pytest.mark.downloads, pytest.mark.no_fork_server, pytest.mark.timeout(1800)]

MACHINE_LIMIT_MB = 8000
HOST_LIMIT_MB = 2400
NUM_HOSTS = 3
TIMEOUT_S = 600.0
KILL_STEP = 4
STOP_STEP = 5
# Eight steps on four texts each. Rank 0 waits after step N while the file ``pause-N`` exists.
SCRIPT = """
import argparse, os, time
import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from transformers import AutoModelForCausalLM, AutoTokenizer

{start}
tokens = AutoTokenizer.from_pretrained({weights!r})(argparse.__doc__, return_tensors="pt").input_ids[0]
data = TensorDataset(torch.arange(32) // 4 + 1, tokens[:512].view(32, 16))
model = AutoModelForCausalLM.from_pretrained({weights!r}, use_cache=False, attn_pdrop=0, embd_pdrop=0, resid_pdrop=0)
model.train()
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, fused=True)
{distribute}
for steps, texts in loader:
    optimizer.zero_grad()
    model(texts, labels=texts).loss.backward()
    optimizer.step()
    if rank == 0 and os.path.exists(pause := f"pause-{{int(steps[0])}}"):
        print(pause, flush=True)
        while os.path.exists(pause):
            time.sleep(0.05)
with torch.no_grad():
    texts = data.tensors[1][::4]
    print("final loss", model(texts, labels=texts).loss.item())
"""
LLAMA_LIMITS_MB = (1500, 1300, 1000)
# Four steps of LoRA on 1,550 MB of float32 weights. Its first run saves random ones, in bfloat16.
LLAMA_SCRIPT = """
import os, sys
import paceline, peft, torch
from transformers import LlamaConfig, LlamaForCausalLM

if not os.path.exists(weights := sys.argv[1].removeprefix("at:")):
    sizes = dict(vocab_size=1000, hidden_size=1024, intermediate_size=4096, num_hidden_layers=23)
    LlamaForCausalLM(LlamaConfig(**sizes)).bfloat16().save_pretrained(weights)
model = LlamaForCausalLM.from_pretrained(weights, dtype=torch.float32)
torch.manual_seed(0)
model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", r=4)).train()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
texts = torch.randint(1000, (2, 16))
model, optimizer, loader = paceline.init().wrap(model, optimizer, [texts] * 4)
for batch in loader:
    optimizer.zero_grad()
    model(batch, labels=batch).loss.backward()
    optimizer.step()
with torch.no_grad():
    print("final loss", model(texts, labels=texts).loss.item())
model.save_pretrained("adapter")
"""
VARIANTS = {
    "plain": {"start": "rank = 0", "distribute": "loader = DataLoader(data, 4)"},
    "wrap": {
        "start": "import paceline\nrun = paceline.init()\nrank = run.rank",
        "distribute": "model, optimizer, loader = run.wrap(model, optimizer, DataLoader(data, 4 // run.num_workers))",
    },
    "ddp": {
        "start": "torch.distributed.init_process_group('gloo')\nrank = torch.distributed.get_rank()",
        "distribute": "model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)\n"
        "loader = DataLoader(data, sampler=DistributedSampler(data, shuffle=False))",
    },
}


@pytest.fixture(scope="module")
def scripts() -> dict[str, str]:
    pytest.importorskip("transformers")
    from huggingface_hub import hf_hub_download

    names = "config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"
    (weights,) = {str(Path(hf_hub_download("openai-community/gpt2", name)).parent) for name in names}
    return {name: SCRIPT.format(weights=weights, **parts) for name, parts in VARIANTS.items()}


@pytest.fixture(scope="module")
def expected_loss(scripts: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> float:
    with memory_limit("one-process") as cgroup, closing(Runner(tmp_path_factory.mktemp("plain"), TIMEOUT_S)) as runner:
        return final_loss(runner.start_in(cgroup.exec_prefix, "-c", scripts["plain"]).end())


def test_four_torchrun_ranks_exceed_machine_limit(scripts: dict[str, str], tmp_path: Path) -> None:
    with memory_limit("torchrun", MACHINE_LIMIT_MB) as cgroup, closing(Runner(tmp_path, TIMEOUT_S)) as runner:
        runner.write("train.py", scripts["ddp"])
        torchrun = "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", "4"
        ended = runner.start_in(cgroup.exec_prefix, *torchrun, "train.py", GLOO_SOCKET_IFNAME="lo").end()
        assert ended.code != 0
        assert cgroup.kills, ended.err


def test_four_workers_fit_machine_limit(scripts: dict[str, str], expected_loss: float, tmp_path: Path) -> None:
    with memory_limit("paceline", MACHINE_LIMIT_MB) as cgroup, closing(Runner(tmp_path, TIMEOUT_S)) as runner:

        def paceline(*arguments: str) -> RunningCommand:
            return runner.start_in(cgroup.exec_prefix, "-m", "paceline", *arguments, GLOO_SOCKET_IFNAME="lo")

        def kill_worker() -> None:
            processes = json.loads(next(tmp_path.glob("runs/*/run.json")).read_text())["processes"]
            (pid,) = (process["pid"] for process in processes if (process["role"], process["rank"]) == ("worker", 2))
            os.kill(pid, signal.SIGKILL)

        runner.write("train.py", scripts["ddp"])
        ended = run_with_kill_and_resume(paceline, kill_worker, tmp_path, "--nproc-per-node", "4")
        assert final_loss(ended) == pytest.approx(expected_loss, abs=1e-3)
        assert cgroup.kills == 0


def test_one_process_exceeds_host_limit(scripts: dict[str, str], tmp_path: Path) -> None:
    with memory_limit("one-process", HOST_LIMIT_MB) as cgroup, closing(Runner(tmp_path, TIMEOUT_S)) as runner:
        ended = runner.start_in(cgroup.exec_prefix, "-c", scripts["plain"]).end()
        assert ended.code == -signal.SIGKILL, ended.err
        assert cgroup.kills


@pytest.mark.skipif(SERVER is None, reason="sshd is not installed (openssh-server)")
def test_pipeline_fits_host_limits(scripts: dict[str, str], expected_loss: float, tmp_path: Path) -> None:
    if why := unavailable_reason():
        pytest.skip(why)
    with ExitStack() as stack:
        cgroups = [stack.enter_context(memory_limit(f"host-{number}", HOST_LIMIT_MB)) for number in range(NUM_HOSTS)]
        prefixes = [cgroup.exec_prefix for cgroup in cgroups]
        machines = stack.enter_context(start_machines(NUM_HOSTS, tmp_path, cgroup_prefixes=prefixes))

        def paceline(*arguments: str) -> RunningCommand:
            return machines.paceline(0, *arguments)

        def kill_stage() -> None:
            machines.wait(lambda: any(machines.disks[0].glob("runs/*/checkpoints/step-*")), "a checkpoint")
            machines.kill(1)

        machines.write("train.py", scripts["wrap"])
        hosts = ",".join(["localhost", *(host.address for host in machines.hosts[1:])])
        options = "--hosts", hosts, "--layout", f"pipeline:{NUM_HOSTS}"
        ended = run_with_kill_and_resume(paceline, kill_stage, machines.disks[0], *options)
        assert final_loss(ended) == pytest.approx(expected_loss, abs=1e-3)
        assert "continues from the checkpoint of step 3" in machines.events(0)
        assert [cgroup.kills for cgroup in cgroups] == [0] * NUM_HOSTS


@pytest.mark.skipif(SERVER is None, reason="sshd is not installed (openssh-server)")
def test_unequal_hosts_fine_tune_llama_that_fits_none(tmp_path: Path) -> None:
    if why := unavailable_reason():
        pytest.skip(why)
    weights = tmp_path / "llama"
    with closing(Runner(tmp_path, TIMEOUT_S)) as runner:
        expected = final_loss(runner.start_in((), "-c", LLAMA_SCRIPT, f"at:{weights}").end())
    assert 2 * (weights / "model.safetensors").stat().st_size > max(LLAMA_LIMITS_MB) * 10**6
    with ExitStack() as stack:
        cgroups = [stack.enter_context(memory_limit(f"host-{limit}", limit)) for limit in LLAMA_LIMITS_MB]
        machines = stack.enter_context(
            start_machines(3, tmp_path, cgroup_prefixes=[each.exec_prefix for each in cgroups])
        )
        machines.write("train.py", LLAMA_SCRIPT)
        options = "--hosts", "localhost,10.77.0.2,10.77.0.3", "--layout", "pipeline:3", "--checkpoint-every", "3"
        ended = machines.paceline(0, "run", *options, "train.py", f"at:{weights}").end()
        assert final_loss(ended) == pytest.approx(expected, abs=1e-3)
        assert [cgroup.kills for cgroup in cgroups] == [0] * 3


def run_with_kill_and_resume(
    paceline: Callable[..., RunningCommand], kill: Callable[[], None], directory: Path, *options: str
) -> CommandResult:
    """Calls ``kill`` after KILL_STEP, and presses Ctrl-C after STOP_STEP. Returns how ``paceline resume`` has ended."""
    faults = {f"pause-{KILL_STEP}": kill, f"pause-{STOP_STEP}": lambda: running.signal(signal.SIGINT)}
    for pause in faults:
        (directory / pause).touch()
    running = paceline("run", *options, "--checkpoint-every", "3", "train.py")
    for pause, cause_fault in faults.items():
        running.wait_for_output(pause)
        cause_fault()
        (directory / pause).unlink()
    stopped = running.end()
    print(stopped.out, stopped.err)
    assert stopped.code == 128 + signal.SIGINT
    assert max(int(path.name.split("-")[1]) for path in directory.glob("runs/*/checkpoints/step-*")) >= STOP_STEP
    return paceline("resume").end()


def final_loss(ended: CommandResult) -> float:
    print(ended.out, ended.err)
    assert ended.code == 0
    return float(re.findall(r"final loss ([\d.]+)", ended.out)[0])


@contextmanager
def memory_limit(name: str, limit_mb: int | None = None) -> Iterator[MemoryCgroup]:
    """Yields a new cgroup, and prints its peak at the end."""
    try:
        cgroup = MemoryCgroup(name, -1 if limit_mb is None else limit_mb * 10**6)
    except OSError as error:
        pytest.skip(f"cannot make a cgroup: {error}")
    has_ended = threading.Event()

    def sample_peak_bytes() -> int:
        peak_bytes = 0
        while not has_ended.wait(SAMPLE_INTERVAL_S):
            peak_bytes = max(peak_bytes, cgroup.used_bytes)
        return peak_bytes

    with cgroup, ThreadPoolExecutor(1) as sampler:
        peak = sampler.submit(sample_peak_bytes)
        try:
            yield cgroup
        finally:
            has_ended.set()
            print(f"{name}: peak of {peak.result() / 1e6:,.0f} MB, {cgroup.kills} killed for lack of memory")
