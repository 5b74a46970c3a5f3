"""Recognizes the variables that may hold a secret, which a rank's history must not store."""

from __future__ import annotations

import re
from collections.abc import Mapping

_NAME_PATTERN = re.compile(r"KEY|TOKEN|SECRET|PASSW|PASS$|CREDENTIAL|AUTH|CONNECTION_STRING|WEBHOOK", re.IGNORECASE)
_URL_WITH_LOGIN_PATTERN = re.compile(r"://[^/\s]+@")
_MIN_SECRET_LENGTH = 8  # shorter values, such as that of MAX_TOKENS, are part of other texts by chance


def may_be_secret(name: str, value: str, environment: Mapping[str, str]) -> bool:
    """True if the name suggests a secret, or the value contains a login or a secret of ``environment``."""
    if _NAME_PATTERN.search(name) or _URL_WITH_LOGIN_PATTERN.search(value):
        return True
    contained = (other for other, text in environment.items() if len(text) >= _MIN_SECRET_LENGTH and text in value)
    return any(map(_NAME_PATTERN.search, contained))
