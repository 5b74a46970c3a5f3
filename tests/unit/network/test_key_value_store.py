"""Claims about the store through which the processes of a run find each other."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta

import pytest

from paceline.errors import HostError
from paceline.network.job_key import JobKey
from paceline.network.key_value_store import KeyValueClient, KeyValueServer
from tests.support.hosts.link_pair import JOB, KEY, OTHER_KEY, WAIT_S

HOST = "127.0.0.1"


@pytest.mark.parametrize("key", [KEY, None])
def test_clients_read_what_others_have_set(key: JobKey | None) -> None:
    with (
        closing(KeyValueServer(HOST, JOB, key)) as server,
        closing(KeyValueClient((HOST, server.port), JOB, key)) as writer,
        closing(KeyValueClient((HOST, server.port), JOB, key)) as reader,
        ThreadPoolExecutor() as threads,
    ):
        waiting = threads.submit(reader.wait, ["text", "empty"], timedelta(seconds=WAIT_S))
        writer.set("text", "old")
        writer.set("text", "new")
        assert (reader.check(["text"]), reader.check(["text", "empty"])) == (True, False)
        writer.set("empty", b"")
        waiting.result()
        assert (reader.get("text"), reader.get("empty")) == (b"new", b"")
        with pytest.raises(RuntimeError, match="no process has set never"):
            reader.wait(["never"], timedelta(0))


def test_store_refuses_other_job_key() -> None:
    with closing(KeyValueServer(HOST, JOB, KEY)) as server, pytest.raises(HostError, match="another job key"):
        KeyValueClient((HOST, server.port), JOB, OTHER_KEY)


def test_client_raises_after_store_is_closed() -> None:
    with closing(KeyValueServer(HOST, JOB, KEY)) as server:
        client = KeyValueClient((HOST, server.port), JOB, KEY)
        client.set("key", "value")
    with closing(client), pytest.raises(HostError):
        client.check(["key"])
