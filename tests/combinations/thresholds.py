"""Makes a worker treat a tiny model like a large one, which would take minutes for a row. This file is copied beside
the script. It has no import statement for paceline, which would change the kind of script that is detected."""

from importlib import import_module

for module_name, name in (
    ("exchange.dist_optimizer", "LARGE_MODEL_BYTES"),
    ("exchange.mapped_gradients", "MIN_GRADIENT_BYTES"),
    ("memory.spill_files", "MIN_SPILL_BYTES"),
    ("worker.frozen_parameters", "_MIN_MODEL_BYTES"),
):
    module = import_module(f"paceline.core.{module_name}")
    setattr(module, name, min(getattr(module, name), 1000))
