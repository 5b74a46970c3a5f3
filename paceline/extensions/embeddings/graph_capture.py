"""Keeps lookups out of torch's graphs. ``torch.compile`` splits its graph at a lookup; tools that need a single graph
get an error that explains how to serve the model instead."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import fx
from torch._compile import _disable_dynamo  # this import does not load torch's compiler; works in torch 2.6 to 2.14

from paceline.errors import ConfigError

_FAKE_MODE = torch._C._TorchDispatchModeKey.FAKE


def graph_capture_error() -> ConfigError:
    return ConfigError(
        "a paceline.Embedding cannot be part of a graph of torch.jit, torch.export, torch.onnx, torch.fx or "
        "torch.compile(fullgraph=True)",
        why="it finds its rows outside of torch's operators, so the graph would not have them",
        fix="serve the model with paceline.export_model(model, path) and paceline.open_model(model, path); "
        "torch.compile(model) works too. Or capture only the layers after the tables: "
        "torch.export.export(model.top, (model.table(ids),))",
    )


def is_capturing_graph(ids: object) -> bool:
    """True while ``torch.jit.trace``, ``torch.export`` or ``torch.fx`` runs the model in this thread."""
    # torch.compiler.is_exporting() would also be True while another thread exports.
    return torch._C._is_tracing() or torch._C._get_dispatch_mode(_FAKE_MODE) is not None or isinstance(ids, fx.Proxy)


def run_uncompiled[**Parameters, Result](method: Callable[Parameters, Result]) -> Callable[Parameters, Result]:
    """Works like ``torch.compiler.disable(method, reason=...)``, but does not load torch's compiler at import time.
    torch shows the reason when it cannot split the graph: with ``fullgraph=True``, and in a strict export."""
    uncompiled = _disable_dynamo(method)
    vars(uncompiled).update(_torchdynamo_disable=True, _torchdynamo_disable_msg=str(graph_capture_error()))
    return uncompiled
