"""A DDP script that depends on ``optimizer.state``, the result of clipping, and the buffers of spectral norm.

The argument names the optimizer. 20 batches, of which one gives no finite gradient and is skipped.
"""

import sys

import faults
import results
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.nn.utils import clip_grad_norm_


class Momentum(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                average = self.state[parameter].setdefault("exp_avg", torch.zeros_like(parameter))
                parameter.sub_(average.lerp_(parameter.grad, 0.5), alpha=group["lr"])


dist.init_process_group("gloo")
torch.set_default_dtype(torch.float64)
torch.manual_seed(dist.get_rank())
layers = nn.Sequential(nn.utils.parametrizations.spectral_norm(nn.Linear(6, 6)), nn.Tanh(), nn.Linear(6, 1))
model = nn.parallel.DistributedDataParallel(layers)
optimizer = {"adam": torch.optim.Adam, "sgd": torch.optim.SGD, "custom": Momentum}[sys.argv[1]](
    model.parameters(), 0.05
)
bias = layers[2].bias
get_state_dict(model, optimizer)
norms, states = [], []
for step in range(20):
    inputs = torch.randn(8, 6)
    is_damaged = (step, dist.get_rank()) == (9, 1)
    (model(inputs) - inputs[:, :1] / (not is_damaged)).square().mean().backward()
    if not (norm := clip_grad_norm_(model.parameters(), 0.5)).isfinite():
        optimizer.zero_grad()
        continue
    norms.append(norm.item())
    norms.append(clip_grad_norm_(layers[2].parameters(), 0.2, norm_type="inf").item())
    norms.append(clip_grad_norm_(model.parameters(), float("inf"), norm_type=1).item())
    faults.point("before_step", step)
    optimizer.step()
    optimizer.zero_grad()
    if step in (3, 17):
        get_state_dict(model, optimizer)
        states.append(
            [len(optimizer.state), {name: float(each) for name, each in optimizer.state.get(bias, {}).items()}]
        )
    if step == 6 and bias in optimizer.state:
        optimizer.state[bias]["exp_avg"].zero_()
results.write(layers, norms=norms, states=states)
