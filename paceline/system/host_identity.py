"""Tells which processes are on one host, in the sense that they can share memory, and names the host's processor."""

from __future__ import annotations

import os
import platform
import re
import secrets
from pathlib import Path

from paceline.system.operating_system import IS_LINUX

HOST_ID_ENV_VAR = "_PACELINE_HOST_ID"


def host_id() -> str:
    """On Linux, the ID is equal for the processes of one container, until the machine reboots; two network namespaces
    count as two hosts. On other systems, it is equal for the processes that one command has started."""
    if not IS_LINUX:
        return os.environ.setdefault(HOST_ID_ENV_VAR, secrets.token_hex(16))
    boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8").strip()
    namespaces = [os.stat(f"/proc/self/ns/{kind}").st_ino for kind in ("pid", "net")]
    return f"{boot}/{namespaces[0]}/{namespaces[1]}"


def processor_name() -> str:
    return describe_processor().partition(";")[0]


def describe_processor() -> str:
    """Returns the name, and after semicolons the model numbers: a virtual machine gives several models one name."""
    if not IS_LINUX:
        return platform.processor()
    first_core = Path("/proc/cpuinfo").read_text(encoding="utf-8").partition("\n\n")[0]
    fields = dict(re.findall(r"^(.+?)\s*: (.+)$", first_core, re.MULTILINE))
    numbers = (fields[key] for key in ("cpu family", "model", "CPU implementer", "CPU part") if key in fields)
    return "; ".join([fields.get("model name", platform.machine()), *numbers])
