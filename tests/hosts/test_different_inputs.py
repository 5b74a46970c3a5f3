"""Claims about runs whose machines have different files, variables, packages or samples."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.hosts.machines import COUNTING_SCRIPT, Machines, start_machines
from tests.support.hosts.namespaces import Host, unavailable_reason
from tests.support.hosts.ray_nodes import offline_ray as offline_ray
from tests.support.hosts.ray_nodes import start_ray_cluster as start_ray_cluster
from tests.support.hosts.ssh_server import SERVER
from tests.support.processes.runner import Runner

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]
SECRET = "value-of-the-variable"

# All of this differs between the machines, and may.
HARMLESS = """
import os, random, sys, numpy, torch
from torch.utils.data import DataLoader, DistributedSampler
machine = os.uname().nodename[-1]
os.environ["HOME"], os.getenv("RANK"), os.getenv("CUDA_VISIBLE_DEVICES"), open("/etc/hosts").read()
with open("scratch.txt", "w") as file:
    file.write(machine)
open("scratch.txt").read(), open(os.path.expanduser(f"~/shard{machine}.txt")).read()
names = [os.path.abspath(f"{number}.png") for number in range(20_000)]
class Rows:
    noise = random.Random(machine)
    def __len__(self): return len(names)
    def __getitem__(self, index): return torch.rand(1) + self.noise.random(), torch.rand(1), names[index]
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
"""
DIFFERENT = """
sys.path.append(os.path.expanduser("~/site-packages"))
import unitlib
numpy.loadtxt("points.csv"), torch.from_file("native.bin", size=1).item(), os.environ.get("SLOPE")
"""
SETUP_BY_KIND = {
    "wrap": """
import paceline
model, optimizer, loader = paceline.init().wrap(model, optimizer, DataLoader(Rows(), 2500))
""",
    "ddp": """
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
loader = DataLoader(Rows(), 2500, sampler=DistributedSampler(Rows()))
""",
}
LOOP = """
for x, y, _ in loader:
    optimizer.zero_grad()
    (model(x) - y).square().mean().backward()
    optimizer.step()
torch.save(model.state_dict(), "best.pt")
open("best.pt").close()
"""
TRAINER_SCRIPT = """
import os, datasets, transformers
config = transformers.AutoConfig.from_pretrained("me/tiny", local_files_only=True)
rows = datasets.load_dataset("csv", data_files="rows.csv")["train"].map(lambda row: {"input_ids": [row["word"]]})
args = transformers.TrainingArguments("out", max_steps=2, use_cpu=True, report_to=[], run_name=os.getenv("SLOPE"))
transformers.Trainer(transformers.BertForSequenceClassification(config), args, train_dataset=rows).train()
"""


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machines]:
    if why := unavailable_reason():
        pytest.skip(why)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with start_machines(2, tmp_path, variables="HF_HUB_OFFLINE") as started:
        for machine, (home, disk) in enumerate(zip(started.homes, started.disks, strict=True)):
            (home / f"shard{machine}.txt").write_text(str(machine))
            (home / f"site-packages/unitlib-{machine}.dist-info").mkdir(parents=True)
            (home / "site-packages/unitlib.py").touch()
            (disk / "best.pt").write_text(f"\0{machine}")
        started.write("points.csv", "3", old="1")
        started.write("native.bin", "\0new", old="\0old")
        yield started


def find_warnings(machines: Machines, machine: int = 0) -> list[str]:
    texts = (json.loads(line).get("text", "") for line in machines.events(machine).splitlines())
    return [text for text in texts if text.startswith("warning")]


def train(machines: Machines, script: str, *options: str, first: str = "localhost", code: int = 0) -> list[str]:
    """Runs a script over SSH, and returns the warnings."""
    machines.write("train.py", script)
    hosts = f"{first},{machines.hosts[1].address}"
    ended = machines.paceline(0, "run", "--hosts", hosts, *options, "train.py", SLOPE=SECRET).end()
    assert bool(ended.code) == code, ended.err
    files = [path for each in machines.working_directories for path in each.glob("runs/**/*") if path.is_file()]
    assert not any(SECRET.encode() in text for text in ((ended.out + ended.err).encode(), *map(Path.read_bytes, files)))
    return find_warnings(machines)


def assert_names_differences(warning: str) -> None:
    expected = r"the files points.csv, native.bin; the variable SLOPE \(not set there\); the package unitlib \(1, not 0"
    assert re.search(rf"started with: {expected}; compared with [^;]*\)\nwhy", warning), warning


@pytest.mark.parametrize(
    "kind", [pytest.param("ddp", marks=pytest.mark.slow), pytest.param("wrap", marks=pytest.mark.long)]
)
def test_one_warning_names_only_real_differences(machines: Machines, kind: str) -> None:
    (warning,) = train(machines, HARMLESS + DIFFERENT + SETUP_BY_KIND[kind] + LOOP)
    assert warning.startswith(f"warning: on {machines.hosts[1].address}, ")
    assert_names_differences(warning)
    assert "--include-files points.csv --include-files native.bin --env SLOPE\n" in warning


@pytest.mark.long
@pytest.mark.parametrize("kind", SETUP_BY_KIND)
def test_torchrun_compares_reads_before_init(machines: Machines, kind: str, runner: Runner) -> None:
    script = HARMLESS + DIFFERENT + SETUP_BY_KIND[kind] + LOOP
    machines.write("train.py", script, old=script)
    command = [*["-m", "paceline.cli.torchrun_rank"] * (kind == "ddp"), "train.py"]
    shared = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0", "PACELINE_INSECURE": "1"}
    shared |= {"MASTER_ADDR": machines.hosts[0].address, "MASTER_PORT": "29511"}
    ranks = [
        runner.start_in(machines.command_prefix(rank), *command, RANK=str(rank), **shared, **own)
        for rank, own in enumerate(({"SLOPE": SECRET}, {}))
    ]
    for ended in [rank.end() for rank in ranks]:
        assert ended.code == 0, ended.err
    (warning,) = (text for text in find_warnings(machines) if "encrypt" not in text)
    assert_names_differences(warning)
    assert warning.startswith("warning: on host1 (worker 1), ")
    assert "--env" not in warning


@pytest.mark.long
@pytest.mark.parametrize("kind", SETUP_BY_KIND)
def test_other_order_of_listing_is_found(machines: Machines, kind: str) -> None:
    for number in range(40):
        machines.write(f"images/{number}.txt", "", old="")
    (warning,) = train(machines, f"{HARMLESS}names = os.listdir('images') * 500{SETUP_BY_KIND[kind]}{LOOP}")
    assert "started with: the data set of loader 0 (other samples at" in warning
    assert "sorted(" in warning


@pytest.mark.long
@pytest.mark.parametrize("kind", SETUP_BY_KIND)
def test_own_data_may_differ(machines: Machines, kind: str) -> None:
    script = f"{HARMLESS}{DIFFERENT}names = [machine] * 5000{SETUP_BY_KIND[kind]}{LOOP}"
    assert not train(machines, script.replace("import unitlib", ""), "--data", "own")


@pytest.mark.long
def test_launcher_without_worker_is_reference(machines: Machines) -> None:
    script = HARMLESS + DIFFERENT + SETUP_BY_KIND["wrap"] + LOOP
    (warning,) = train(machines, script, first=machines.hosts[1].address)
    assert "host0 started with: the files points.csv, native.bin; the variable SLOPE (not set there)\n" in warning


@pytest.mark.long
def test_run_that_fails_at_wrap_names_file(machines: Machines) -> None:
    script = HARMLESS.replace("Linear(1,", "Linear(int(numpy.loadtxt('points.csv')),") + SETUP_BY_KIND["wrap"]
    (warning,) = train(machines, script, code=1)
    assert "the file points.csv" in warning


@pytest.mark.long
def test_trainer_names_csv_and_cached_model(machines: Machines) -> None:
    pytest.importorskip("datasets")
    sizes = dict.fromkeys(("hidden_size", "intermediate_size", "num_attention_heads", "num_hidden_layers"), 2)
    for machine, cache in enumerate(machines.caches):
        model, revision = cache / "huggingface/hub/models--me--tiny", str(machine) * 40
        (model / "snapshots" / revision).mkdir(parents=True)
        (model / "snapshots" / revision / "config.json").write_text(json.dumps({"model_type": "bert"} | sizes))
        (model / "refs").mkdir()
        (model / "refs/main").write_text(revision)
    machines.write("rows.csv", "word,label\n" + "1,1\n" * 32, old="word,label\n" + "1,0\n" * 32)
    (warning,) = train(machines, TRAINER_SCRIPT)
    assert (
        "the files $HF_HUB_CACHE/models--me--tiny/refs/main, rows.csv; the variable SLOPE (not set there); "
        "the data set of loader 0 (other samples at"
    ) in warning


@pytest.mark.long
def test_returning_host_is_compared_also_after_failover(machines: Machines) -> None:
    machines.write("train.py", "import os\nopen(os.path.expanduser('~/' + 'ROWS'.lower())).read()" + COUNTING_SCRIPT)
    for home in machines.homes:
        (home / "rows").write_text("same")
    machines.run()
    assert "the inputs" not in machines.events(0)
    machines.lose(0)
    machines.await_coordinator(1)
    (machines.homes[0] / "rows").write_text("other")
    machines.hosts[0].plug()
    machines.paceline(0, "attach")
    machines.await_coordinator(1, 0)
    machines.finish()
    (warning,) = (text for text in find_warnings(machines, 1) if "rows" in text)
    assert f"on {machines.hosts[0].address}, the inputs are not those that host1 started with: the file ~/r" in warning


@pytest.mark.long
def test_ray_names_variable_of_shell(runner: Runner, hosts: tuple[Host, Host], start_ray_cluster: Callable) -> None:
    script = re.sub(r'open\("scratch.txt"\).*', "os.getenv('SLOPE')", HARMLESS)
    runner.write("train.py", script + SETUP_BY_KIND["wrap"] + LOOP.partition("torch.save")[0])
    command = start_ray_cluster(hosts)
    for options, count in (((), 1), (("--env", "SLOPE"), 0)):
        ended = runner.start_in(hosts[0].exec_prefix, *command, *options, "train.py", SLOPE=SECRET).end()
        assert ended.code == 0, ended.err
        assert ended.out.count("the variable SLOPE") == ended.out.count("the inputs are not") == count, ended.out
