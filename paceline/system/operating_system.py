"""Says which operating system this is, and what it can do. Code outside ``system/`` asks only for the capabilities.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import os
import sys

PORTABLE_ENV_VAR = "_PACELINE_PORTABLE"  # makes Linux run the code for macOS, so that it can be tested there

IS_LINUX = sys.platform == "linux" and not os.environ.get(PORTABLE_ENV_VAR)
SYSTEM_NAME = (
    "Linux" if IS_LINUX else {"linux": "macOS", "darwin": "macOS", "win32": "Windows"}.get(sys.platform, sys.platform)
)

CAN_FORK = IS_LINUX  # macOS has fork, but its system libraries may crash in the child
CAN_REMAP_MEMORY = IS_LINUX  # can replace the pages at an address by those of a file, and tell which ones were written
CAN_SIGNAL_ON_CLOSE = IS_LINUX  # the kernel can kill a process when the peer of its socket ends
CAN_REMOVE_OPEN_FILES = sys.platform != "win32"
CAN_SYMLINK = sys.platform != "win32"  # without a privilege
HAS_CASE_SENSITIVE_NAMES = IS_LINUX  # by default

_INSTALL_COMPILER = "apt-get install gcc libc6-dev" if IS_LINUX else "xcode-select --install"
COMPILER_FIX = (  # how to get paceline's C libraries; there are none for Windows
    f"install a C compiler: {_INSTALL_COMPILER}; then, in paceline's source: pip install --force-reinstall ."
    if sys.platform != "win32"
    else ""
)
