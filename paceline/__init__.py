"""Trains a PyTorch model on several CPU processes or machines.

README.md shows the three lines that a script needs. Each name is imported when it is first used, so that
``import paceline`` and ``paceline --help`` do not wait for torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

__version__ = "0.2.0"

if TYPE_CHECKING:
    from paceline.columns.columns_module import Columns as Columns
    from paceline.columns.tables.column_scaling import Scaling as Scaling
    from paceline.columns.tables.loaded_table import Table as Table
    from paceline.columns.tables.table_files import read_table as read_table
    from paceline.config import Job as Job
    from paceline.embeddings.embedding_modules import Embedding as Embedding
    from paceline.embeddings.embedding_modules import EmbeddingBag as EmbeddingBag
    from paceline.embeddings.row_adagrad import RowAdagrad as RowAdagrad
    from paceline.embeddings.serving import export_model as export_model
    from paceline.embeddings.serving import open_model as open_model
    from paceline.embeddings.text_ids import ids as ids
    from paceline.errors import PacelineError as PacelineError
    from paceline.paces import Async as Async
    from paceline.paces import Bounded as Bounded
    from paceline.paces import Local as Local
    from paceline.paces import Quorum as Quorum
    from paceline.paces import Sync as Sync
    from paceline.run.launch import launch as launch
    from paceline.run.roles import init as init
    from paceline.run.session import Run as Run
    from paceline.run.store import Store as Store
    from paceline.run.trainer import Trainer as Trainer
    from paceline.run.trainer import fit as fit

_MODULES = {
    "Async": "paces",
    "Bounded": "paces",
    "Columns": "columns.columns_module",
    "Embedding": "embeddings.embedding_modules",
    "EmbeddingBag": "embeddings.embedding_modules",
    "Job": "config",
    "Local": "paces",
    "PacelineError": "errors",
    "Quorum": "paces",
    "RowAdagrad": "embeddings.row_adagrad",
    "Run": "run.session",
    "Scaling": "columns.tables.column_scaling",
    "Store": "run.store",
    "Sync": "paces",
    "Table": "columns.tables.loaded_table",
    "Trainer": "run.trainer",
    "export_model": "embeddings.serving",
    "fit": "run.trainer",
    "ids": "embeddings.text_ids",
    "init": "run.roles",
    "launch": "run.launch",
    "open_model": "embeddings.serving",
    "read_table": "columns.tables.table_files",
}
__all__ = ["__version__", *_MODULES]


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module 'paceline' has no attribute {name!r}; it has {', '.join(__all__)}")
    return getattr(importlib.import_module(f"paceline.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return __all__
