"""Hashes a script's strings, which may be passwords, so that a restart can compare them without storing them."""

from __future__ import annotations

import hashlib
import os

_PREFIX = "\0hash:"
# Truncated, so that a password cannot be recovered by brute force. A comparison misses 1 change in 65,536.
_DIGEST_BYTES = 2


def hash_text(text: str) -> str:
    return _hash_with_salt(text, os.urandom(8).hex())


def matches_stored_text(text: str, stored: str) -> bool:
    """``stored``: a result of ``hash_text``, or the string itself, as version 0.5 stored it."""
    salt = stored.removeprefix(_PREFIX).partition(":")[0]
    return stored in (text, _hash_with_salt(text, salt))


def _hash_with_salt(text: str, salt: str) -> str:
    digest = hashlib.sha256(f"{salt}:{text}".encode(errors="surrogatepass")).digest()
    return f"{_PREFIX}{salt}:{digest[:_DIGEST_BYTES].hex()}"
