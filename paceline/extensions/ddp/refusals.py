"""Raises the error for a feature of a torchrun script that ``paceline run`` does not support."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Callable
from typing import Any, NoReturn

from paceline.errors import ConfigError

_WHY = "every worker has the whole model, and a replacement can repeat only collectives of all ranks"


def refuse(what: str, *, why: str = _WHY, fix: str = "") -> NoReturn:
    raise ConfigError(
        f"the script uses {what}, which paceline run does not support", why=why, fix=fix or torchrun_command()
    )


def torchrun_command() -> str:
    """Returns the command that runs this script under torchrun."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    script = ["-m", spec.name.removesuffix(".__main__")] if spec else sys.argv[:1]
    return shlex.join(["torchrun", "--nproc-per-node", os.environ["WORLD_SIZE"], *script, *sys.argv[1:]])


def refusing_function(what: str) -> Callable[..., NoReturn]:
    def refusing(*_: Any, **__: Any) -> NoReturn:
        refuse(what)

    return refusing
