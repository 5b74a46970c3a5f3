"""Writes what a rank has computed to result-RANK.json."""

import ctypes
import json
import os

import torch.distributed as dist


def write(model=None, **values):
    """``values``: anything that JSON takes, and tensors. ``counters`` must not depend on the weights."""
    if model is not None:
        values |= {"parameters": dict(model.named_parameters()), "buffers": dict(model.named_buffers())}
    with open(f"result-{os.environ.get('RANK', '0')}.json", "w") as file:
        json.dump(values, file, default=lambda tensor: tensor.tolist())
    # In torch 2.13, DDP may free gloo's group while it holds the GIL. That waits for a thread which may need the GIL
    # to free a tensor, so a rank under torchrun can hang at its end. A group that is never freed cannot.
    if dist.is_initialized() and dist.get_backend() == "gloo":
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(dist.group.WORLD))
