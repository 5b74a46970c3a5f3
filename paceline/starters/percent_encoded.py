"""Runs a command whose words are percent-encoded as in a URL, so that no shell on the way changes them.

A RayJob's entrypoint passes through Kubernetes, which expands ``$(NAME)``, and through one or two shells. Ray 2.60
quotes the words for the second shell. Older versions may not, and the version in the job's image is not known.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence
from urllib.parse import quote, unquote_to_bytes


def encode_shell_safe_command(command: Sequence[str]) -> str:
    """Returns a shell command that runs ``command`` and has no special characters."""
    encoded = [quote(os.fsencode(word), safe="/=:,@+") for word in command]
    is_plain = all(shlex.quote(word) == word for word in command)
    return shlex.join(command if is_plain else ["python3", "-m", __name__, *encoded])


if __name__ == "__main__":
    words = [unquote_to_bytes(word) for word in sys.argv[1:]]
    os.execvp(words[0], words)
