"""A machine without the project trains on the first machine's data, whether it is copied at once or as it is read."""

from __future__ import annotations

import json
import random
import zlib
from pathlib import Path

import pytest

from paceline.hosts.files.file_planner import _MAX_PREFETCH_BYTES, _MAX_PREFETCH_FILES
from paceline.hosts.files.related_files import _MAX_BATCHED_FILE_BYTES
from paceline.hosts.files.remote_listings import _MAX_SINGLE_LOOKUPS
from tests.support.thresholds.runs import TIMEOUT_S, format_hosts, start_hosts

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_S)]

NUM_READ_FILES = 4 * _MAX_SINGLE_LOOKUPS
# The sizes of each directory's files.
DIRECTORIES = {
    "prefetched": [100] * 10 + [_MAX_PREFETCH_BYTES - 1000],
    "many_bytes": [100] * 10 + [_MAX_PREFETCH_BYTES - 999],
    "many_files": [100 if index % 50 else _MAX_BATCHED_FILE_BYTES + 1 for index in range(NUM_READ_FILES)],
}
DIRECTORIES["many_files"] += [10] * (_MAX_PREFETCH_FILES + 1 - NUM_READ_FILES)
# ``ls`` sees only the files that are on this machine's disk. Each step adds a file's checksum to its parameter.
SCRIPT = f"""
import json, subprocess, sys, zlib
import torch, paceline

counts = dict({[(name, min(len(sizes), NUM_READ_FILES)) for name, sizes in DIRECTORIES.items()]})
early = [name for name in counts if subprocess.run(["ls", name + "/0.dat"], capture_output=True).returncode == 0]
paths = [f"{{name}}/{{index}}.dat" for name, count in counts.items() for index in range(count)]
run = paceline.init()
model = torch.nn.ParameterList([torch.zeros(len(paths), dtype=torch.float64)])
model, optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=1))
for index, path in enumerate(paths):
    with open(path, "rb") as file:
        checksum = zlib.crc32(file.read())
    optimizer.zero_grad()
    (-checksum * model[0][index]).backward()
    optimizer.step()
with open(f"{{sys.argv[1].removeprefix('at:')}}/result-{{run.rank}}", "w") as file:
    json.dump({{"early": early, "checksums": model[0].tolist()}}, file)
"""


def test_inputs_of_any_size_reach_other_machine(tmp_path: Path) -> None:
    with start_hosts(2, tmp_path, empty=[1]) as machines:
        machines.write("train.py", SCRIPT)
        generator, checksums = random.Random(0), []
        for name, sizes in DIRECTORIES.items():
            (machines.disks[0] / name).mkdir()
            for index, size in enumerate(sizes):
                (machines.disks[0] / name / f"{index}.dat").write_bytes(content := generator.randbytes(size))
                checksums += [zlib.crc32(content)] * (index < NUM_READ_FILES)
        shared = machines.shared_directory
        ended = machines.paceline(0, "run", "--hosts", format_hosts(machines), "train.py", f"at:{shared}").end()

    assert ended.code == 0, ended.err
    first, second = (json.loads((shared / f"result-{rank}").read_text()) for rank in range(2))
    assert first["checksums"] == second["checksums"] == checksums
    assert second["early"] == ["prefetched"]
