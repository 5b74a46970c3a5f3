# mypy: disable-error-code="untyped-decorator"
"""Split learning with the Collab API of NVFLARE 2.9.

    python -m benchmarks.workloads.collab SIZE SOCKET FORM        # in an environment that has nvflare and torch

Each site has a table, its net and the optimizer of that. The server has the labels and the other layers. All know which
batch comes next, so no numbers of rows are sent. A group call reaches both sites at once. The forms are:

- ``demo_script_path``: as NVFLARE's example ``simple_split_learning``, with the calls ``forward`` and ``backward`` in
  each step.
- ``best``: one call a step, which brings the last batch's gradients and returns the next one's activations. Tensors are
  sent within the messages (``tensor_download_chunk_size`` 0); else the receiver fetches each with calls of its own.

This is NVFLARE's simulator with a process for each site. Its log shows only errors.
"""

from __future__ import annotations

import os
import sys
from itertools import cycle
from typing import Any

import torch
import torch.nn.functional as F
from nvflare.collab import CollabRecipe, collab
from nvflare.recipe import SimEnv
from torch import Tensor
from torch.utils.data import DataLoader

from benchmarks.harness.slices import listen
from benchmarks.workloads.tables import PARTIES, SIZES, Flights, Rows, Top, make_optimizer

_SIZE, _SOCKET, _FORM = "COLUMNS_SIZE", "COLUMNS_SOCKET", "COLUMNS_FORM"  # for the processes that NVFLARE starts
_site: Any = None


class Site:
    """A party's half: its table, net and optimizer, and the activations whose gradient is to come."""

    def __init__(self, party: str) -> None:
        size = SIZES[os.environ[_SIZE]]
        torch.set_num_threads(1)
        self._net = Rows(size, party)
        self._optimizer = make_optimizer(self._net)
        place = 1 + PARTIES.index(party)
        self._rows = cycle([Flights(size)[number][place] for number in range(8)])
        self._activations = torch.empty(0)

    def forward(self) -> Tensor:
        self._activations = self._net(next(self._rows))
        return torch.detach(self._activations)

    def backward(self, gradient: Tensor) -> None:
        self._optimizer.zero_grad()
        self._activations.backward(gradient)
        self._optimizer.step()


@collab.init
def prepare() -> None:
    global _site
    if collab.site_name in PARTIES:
        _site = Site(collab.site_name)


@collab.publish
def forward(gradients: dict[str, Tensor] | None) -> Tensor:
    if gradients is not None:
        _site.backward(gradients[collab.site_name])
    found: Tensor = _site.forward()
    return found


@collab.publish
def backward(gradients: dict[str, Tensor]) -> None:
    _site.backward(gradients[collab.site_name])


@collab.main
def train() -> None:
    size = SIZES[os.environ[_SIZE]]
    torch.set_num_threads(1)
    top = Top(size)
    optimizer = make_optimizer(top)
    batches = iter(DataLoader(Flights(size), batch_size=None))
    is_best, gradients = os.environ[_FORM] == "best", None

    def step() -> None:
        nonlocal gradients
        flights, *_, late = next(batches)
        found = {site: activations.requires_grad_() for site, activations in collab.clients.forward(gradients)}
        optimizer.zero_grad()
        F.binary_cross_entropy_with_logits(top(flights, *(found[party] for party in PARTIES)), late).backward()
        site_gradients = {site: activations.grad for site, activations in found.items()}
        if is_best:
            gradients = site_gradients
        else:
            collab.clients.backward(site_gradients)
        optimizer.step()

    listen(step, 0, os.environ[_SOCKET])


def main(size: str, path: str, form: str) -> None:
    os.environ |= {_SIZE: size, _SOCKET: path, _FORM: form}
    if form == "best":
        os.environ["NVFLARE_TENSOR_DOWNLOAD_CHUNK_SIZE"] = "0"
    recipe = CollabRecipe(job_name="columns", min_clients=len(PARTIES))
    recipe.execute(SimEnv(clients=list(PARTIES), workspace_root=f"{path}.work", log_config="ERROR"))


if __name__ == "__main__":
    main(*sys.argv[1:])
