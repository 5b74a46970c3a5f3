"""Ultralytics trains a small detector, and saves its moving average as best.pt and last.pt: 32 steps, 8 an epoch."""

import csv
import os
import sys
import types
from pathlib import Path
from unittest.mock import Mock

import faults
import numpy as np
import results
import torch
import torch.distributed as dist
from PIL import Image

RANK, NUM_RANKS = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
inputs = Path(f"inputs-{RANK}").resolve()
NETWORK = """
nc: 2
backbone: [[-1, 1, Conv, [8, 3, 2]], [-1, 1, Conv, [8, 3, 2]], [-1, 1, Conv, [16, 3, 2]], [-1, 1, C2f, [16]]]
head: [[[3], 1, Detect, [nc]]]
"""


def draw_boxes(split, count):
    rng = np.random.default_rng(count)
    for kind in ("images", "labels"):
        (inputs / kind / split).mkdir(parents=True)
    for index in range(count):
        pixels, (left, top) = rng.integers(0, 60, (64, 64, 3), np.uint8), rng.integers(0, 32, 2)
        pixels[top : top + 32, left : left + 32, index % 2] = 255
        Image.fromarray(pixels).save(inputs / f"images/{split}/{index}.png")
        (inputs / f"labels/{split}/{index}.txt").write_text(f"{index % 2} {(left + 16) / 64} {(top + 16) / 64} .5 .5")


if not inputs.exists():
    draw_boxes("train", 32 * NUM_RANKS)
    draw_boxes("val", 8)
    (inputs / "boxes.yaml").write_text("{train: images/train, val: images/val, names: [red, green]}")
    (inputs / "network.yaml").write_text(NETWORK)
    (inputs / "Ultralytics").mkdir()
    (inputs / "Ultralytics/Arial.ttf").touch()  # or it would be downloaded
os.environ.update(YOLO_OFFLINE="1", YOLO_AUTOINSTALL="0", YOLO_CONFIG_DIR=str(inputs))

from ultralytics import YOLO, settings  # noqa: E402
from ultralytics.models.yolo.detect import DetectionTrainer  # noqa: E402
from ultralytics.utils.nms import TorchNMS  # noqa: E402

# PyPI's torchvision cannot be imported beside a CPU build of torch, and only this function is needed.
sys.modules["torchvision"] = types.ModuleType("torchvision")
sys.modules["torchvision"].ops = types.SimpleNamespace(nms=TorchNMS.nms)

settings.update(sync=False, raytune=False, tensorboard=False)


class CpuRanksTrainer(DetectionTrainer):
    """Ultralytics itself uses several ranks only with GPUs."""

    def _setup_ddp(self):
        parallel = torch.nn.parallel.DistributedDataParallel
        construct = parallel.__init__
        parallel.__init__ = lambda self, model, device_ids, **options: construct(self, model, **options)

    def final_eval(self):
        self.validator = Mock(return_value={})  # it would load best.pt onto a GPU
        super().final_eval()

    def train(self):
        self.world_size = NUM_RANKS
        super().train()


faults.watch_backward()
if NUM_RANKS > 1:
    dist.init_process_group("gloo")
model = YOLO(inputs / "network.yaml", task="detect")
options = {"epochs": 4, "close_mosaic": 1, "imgsz": 64, "batch": 4 * NUM_RANKS, "nbs": 4 * NUM_RANKS, "plots": False}
trainer = CpuRanksTrainer if NUM_RANKS > 1 else None
model.train(trainer, data=inputs / "boxes.yaml", device="cpu", project=Path("trained").resolve(), **options)
saved = {}
for path in sorted(Path("trained").rglob("*.*")) if RANK == 0 else ():
    if path.suffix == ".pt":
        saved[str(path)] = torch.load(path, weights_only=False)["model"].state_dict()  # noqa: TID251  # its own file
    elif path.suffix == ".csv":
        rows = csv.DictReader(path.read_text().splitlines())  # a return to a checkpoint repeats an epoch's row
        saved[str(path)] = {row["epoch"]: {key: float(row[key]) for key in row if key != "time"} for row in rows}
results.write(counters={"updates": model.trainer.ema.updates}, saved=saved)
