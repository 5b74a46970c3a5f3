"""Detects the GPU of Apple's processors, which torch calls "mps". Does not import torch."""

from __future__ import annotations

import platform

from paceline.system.operating_system import SYSTEM_NAME


def has_apple_gpu() -> bool:
    return SYSTEM_NAME == "macOS" and platform.processor() == "arm"
