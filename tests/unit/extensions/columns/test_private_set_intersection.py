"""Two owners find the keys that they have in common, and neither sends a key that can be read."""

from __future__ import annotations

import numpy as np
import pytest

from paceline.errors import ConfigError
from paceline.extensions.columns.key_join import Keys
from paceline.extensions.columns.private_set_intersection import PsiClient, PsiServer, canonical_key_texts


@pytest.fixture(autouse=True)
def _library() -> None:
    pytest.importorskip("private_set_intersection", reason="needs openmined-psi: pip install 'paceline[psi]'")


def test_requester_learns_only_common_keys() -> None:
    random = np.random.default_rng(0)
    local_keys, remote_keys = ([f"airport{n}" for n in random.choice(900, 300, replace=False)] for _ in range(2))
    asker = PsiClient(local_keys)
    reply = PsiServer(Keys.from_columns([remote_keys])).process_request(asker.encrypted_request)
    assert asker.intersection_indices(reply) == [at for at, key in enumerate(local_keys) if key in remote_keys]
    assert b"airport" not in asker.encrypted_request + reply


def test_intersection_with_empty_table_is_empty() -> None:
    for local_keys, remote_keys in ([], ["a"]), (["a"], []), ([], []):
        asker = PsiClient(local_keys)
        assert (
            asker.intersection_indices(
                PsiServer(Keys.from_columns([remote_keys])).process_request(asker.encrypted_request)
            )
            == []
        )


def test_truncated_or_foreign_bytes_are_rejected() -> None:
    asker, other, answerer = PsiClient(["a", "b"]), PsiClient(["a"]), PsiServer(Keys.from_columns([["b"]]))
    reply = answerer.process_request(asker.encrypted_request)
    for damaged in (b"", b"x", reply[:-3], answerer.process_request(other.encrypted_request)):
        with pytest.raises(ConfigError, match=r"reply .* is damaged"):
            asker.intersection_indices(damaged)
    for damaged in (b"", b"x", asker.encrypted_request[:-3]):
        with pytest.raises(ConfigError, match=r"request .* is damaged"):
            answerer.process_request(damaged)


def test_both_sides_encode_keys_identically() -> None:
    hours = np.array(["2013-01-01T05", "2013-01-02T00", "NaT"], "datetime64[h]")
    texts, rows = canonical_key_texts(Keys.from_columns([[7.0, 8.0, 9.0], hours]))
    others = canonical_key_texts(
        Keys.from_columns([["007", "8", "007"], ["2013-01-01T05:00:00Z", "2 Jan 2013", "1/1/2013 5:00"]])
    )
    assert texts == others[0]
    assert (rows.tolist(), others[1].tolist()) == ([0, 1, -1], [0, 1, 0])
