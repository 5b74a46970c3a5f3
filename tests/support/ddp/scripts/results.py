"""Writes what a rank has computed to result-RANK.json."""

import json
import os


def write(model=None, **values):
    """``values``: anything that JSON takes, and tensors. ``counters`` must not depend on the weights."""
    if model is not None:
        values |= {"parameters": dict(model.named_parameters()), "buffers": dict(model.named_buffers())}
    with open(f"result-{os.environ['RANK']}.json", "w") as file:
        json.dump(values, file, default=lambda tensor: tensor.tolist())
