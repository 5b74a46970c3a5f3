"""A job that trains on a stream of shards, and counts how often each sample is read and trained on."""

from __future__ import annotations

import json
import re
from pathlib import Path

from tests.support.processes.kills import COUNTING_MODULE
from tests.support.processes.runner import CommandResult, Runner

NUM_SAMPLES, EPOCHS = 6000, 2

# Variables choose what it does. KILL, STOP: "RANK:BATCH", once for each value. SLOW_RANK pauses at each batch.
SCRIPT = f"""
import json, multiprocessing, os, random, signal, time
from pathlib import Path

import torch
from counting import job, mark
from torch.utils.data import DataLoader, IterableDataset

import paceline

setting = os.environ.get
bounds = [0, *sorted(random.Random(0).sample(range(1, {NUM_SAMPLES}), int(setting("SHARDS", 150)) - 1)), {NUM_SAMPLES}]
shards = [range(start, stop) for start, stop in zip(bounds, bounds[1:])]


def record_read(sample):
    with open("reads", "ab") as file:
        file.write(b".")
    return sample


class Stream(IterableDataset):
    def __init__(self, shards):
        self.shards, self.num_shards = shards, len(shards)

    def shard(self, num_shards, index):
        return Stream(self.shards[index::num_shards])

    def __iter__(self):
        for shard in self.shards:
            for number in random.sample(shard, len(shard)):
                yield record_read({{"number": number}})


if setting("KIND") == "datasets":
    from datasets import load_dataset

    dataset = load_dataset("parquet", data_dir="data", split="train", streaming=True, cache_dir="cache")
    dataset = dataset.map(record_read).shuffle(seed=1, buffer_size=8).filter(lambda row: row["number"] >= 0)
elif setting("KIND") == "webdataset":
    from webdataset import WebDataset

    dataset = WebDataset(sorted(map(str, Path("data").iterdir())), shardshuffle=10).map(record_read).shuffle(8)
    dataset = dataset.map(lambda sample: {{"number": int(sample["txt"])}})
else:
    dataset = Stream(shards)


def is_due(name):
    if setting(name) != f"{{run.rank}}:{{batch_number}}" or os.path.exists(marker := f"{{name}}-{{setting(name)}}"):
        return False
    Path(marker).touch()
    return True


run = paceline.init()
counts, optimizer, _ = job({NUM_SAMPLES})
multiprocessing.set_start_method("fork", force=True)
loader = DataLoader(dataset, int(setting("BATCH", 25)), num_workers=int(setting("PROCESSES", 0)))
optimizer, loader = run.wrap(optimizer, loader)
for epoch in range({EPOCHS}):
    for batch_number, batch in enumerate(loader, 1):
        mark(counts, batch["number"])
        with open("yielded", "ab") as file:
            file.write(b"." * len(batch["number"]))
        if is_due("KILL"):
            os.kill(os.getpid(), signal.SIGKILL)
        if is_due("STOP"):
            os.kill(json.loads((run.directory / "run.json").read_text())["processes"][0]["pid"], signal.SIGTERM)
        if is_due("WAIT"):
            print("it waits", flush=True)
            open("pipe").read()
        time.sleep(0.02 * (setting("SLOW_RANK") == str(run.rank) or os.path.exists(f"STOP-{{setting('STOP')}}")))
        optimizer.step()
        with open(f"batches-{{run.rank}}", "ab") as file:
            file.write(b".")
if run.is_main:
    Path("counts.json").write_text(json.dumps(counts.detach().tolist()))
"""


def write_job(runner: Runner) -> Path:
    runner.write("counting.py", COUNTING_MODULE)
    return runner.write("train.py", SCRIPT)


def assert_each_sample_once(ended: CommandResult) -> None:
    assert ended.code == 0, ended.out + ended.err
    assert set(json.loads((ended.cwd / "counts.json").read_text())) == {EPOCHS}
    assert not re.search("repeats some samples|different batches|not wrapped", ended.out + ended.err), ended.err


def reads_per_epoch(directory: Path) -> float:
    return (directory / "reads").stat().st_size / NUM_SAMPLES / EPOCHS


def discarded_reads_per_epoch(directory: Path) -> float:
    """Returns the reads per sample and epoch that the loader never yielded. Replayed batches do not count, since
    their number depends on when the script's variables were last saved."""
    return reads_per_epoch(directory) - (directory / "yielded").stat().st_size / NUM_SAMPLES / EPOCHS
