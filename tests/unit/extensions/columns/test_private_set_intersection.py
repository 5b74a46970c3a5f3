"""Two owners find the keys that they have in common, and neither sends a key that can be read."""

from __future__ import annotations

import numpy as np
import pytest

from paceline.errors import ConfigError
from paceline.extensions.columns.key_join import Keys
from paceline.extensions.columns.private_set_intersection import Asker, PrivateKeys, key_texts


@pytest.fixture(autouse=True)
def _library() -> None:
    pytest.importorskip("private_set_intersection", reason="needs openmined-psi: pip install 'paceline[psi]'")


def test_asker_learns_the_common_keys_only() -> None:
    random = np.random.default_rng(0)
    mine, theirs = ([f"airport{n}" for n in random.choice(900, 300, replace=False)] for _ in range(2))
    asker = Asker(mine)
    reply = PrivateKeys(Keys.of([theirs])).reply(asker.request)
    assert asker.common(reply) == [at for at, key in enumerate(mine) if key in theirs]
    assert b"airport" not in asker.request + reply


def test_no_key_is_found_in_an_empty_table() -> None:
    for mine, theirs in ([], ["a"]), (["a"], []), ([], []):
        asker = Asker(mine)
        assert asker.common(PrivateKeys(Keys.of([theirs])).reply(asker.request)) == []


def test_cut_or_foreign_bytes_are_refused() -> None:
    asker, other, answerer = Asker(["a", "b"]), Asker(["a"]), PrivateKeys(Keys.of([["b"]]))
    reply = answerer.reply(asker.request)
    for damaged in (b"", b"x", reply[:-3], answerer.reply(other.request)):
        with pytest.raises(ConfigError, match=r"reply .* is damaged"):
            asker.common(damaged)
    for damaged in (b"", b"x", asker.request[:-3]):
        with pytest.raises(ConfigError, match=r"request .* is damaged"):
            answerer.reply(damaged)


def test_both_sides_write_the_same_key_alike() -> None:
    hours = np.array(["2013-01-01T05", "2013-01-02T00", "NaT"], "datetime64[h]")
    texts, rows = key_texts(Keys.of([[7.0, 8.0, 9.0], hours]))
    others = key_texts(Keys.of([["007", "8", "007"], ["2013-01-01T05:00:00Z", "2 Jan 2013", "1/1/2013 5:00"]]))
    assert texts == others[0]
    assert (rows.tolist(), others[1].tolist()) == ([0, 1, -1], [0, 1, 0])
