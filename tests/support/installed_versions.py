"""Prints the versions of Python, PyTorch and the main libraries in one line, for the end of ``.ci/run``."""

import platform
from importlib.metadata import distributions

SHOWN = ("torch", "numpy", "transformers", "accelerate", "lightning", "trl")

if __name__ == "__main__":
    version_by_name = {each.name.lower(): each.version for each in distributions()}
    libraries = [f"{name} {version_by_name[name]}" for name in SHOWN if name in version_by_name]
    print(f"Python {platform.python_version()}", *libraries, sep=", ")
