"""fastai's ``Learner`` with its own Adam, which is no ``torch.optim.Optimizer``: 32 steps, 8 an epoch."""

import random

import fastai.callback.schedule  # noqa: F401  adds fit_one_cycle
import faults
import results
import tiny_data
import torch
from fastai.callback.core import Callback
from fastai.data.core import DataLoaders
from fastai.distributed import DistributedDL
from fastai.learner import Learner
from torch import nn


class Faults(Callback):
    def before_backward(self):
        faults.point("backward", self.train_iter)


def broadcast(_, value, rank):
    torch.distributed.broadcast(tensor := torch.LongTensor(value), rank)
    return tensor.tolist()


DistributedDL._broadcast = broadcast  # fastai's own needs a GPU
torch.manual_seed(0)
random.seed(0)
loaders = DataLoaders.from_dsets(tiny_data.points(128, seed=0), tiny_data.points(32, seed=1), bs=8, num_workers=0)
model = nn.Sequential(nn.Linear(10, 16), nn.ReLU(), nn.Linear(16, 3))
learner = Learner(loaders, model, nn.CrossEntropyLoss(), cbs=Faults())
with learner.distrib_ctx(sync_bn=False, cpu=True):
    learner.fit_one_cycle(4, 0.01)
results.write(model, counters={"step": learner.train_iter})
