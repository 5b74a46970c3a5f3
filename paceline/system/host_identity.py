"""Tells which processes are on one host, in the sense that they can share memory."""

from __future__ import annotations

import os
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
