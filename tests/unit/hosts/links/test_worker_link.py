"""A remote worker that waits for its proxy's answer does what the proxy asks meanwhile."""

from __future__ import annotations

from typing import Any, get_args

import msgspec
import pytest

from paceline.hosts.links.worker_link import ProxyChannel, ProxyRequest
from paceline.network.link import PeerMessage
from paceline.protocol.hosts import mirror_messages, remote_messages
from paceline.protocol.hosts.mirror_messages import ApplyStep
from paceline.protocol.schedule import SchedulerCount, SchedulerProgress, SchedulerSeek

PROXY_REQUESTS: list[ProxyRequest] = [
    remote_messages.GetScriptState(),
    remote_messages.SetScriptState(None),
    remote_messages.GetInitialParameters(),
    remote_messages.GetFinalWeights(),
    remote_messages.GetUntrainedTensors(with_parameters=True),
    remote_messages.GetCallSite(),
    remote_messages.GetChecksums("state/0", 0, 64),
    remote_messages.FindPart(["part-0a.safetensors"]),
    remote_messages.UploadParts(["part-0a.safetensors"], 2.0),
    mirror_messages.ApplyAverage(0, 1, b"", b""),
    remote_messages.EndPeriod(0),
    remote_messages.UseExactParameters(0),
    remote_messages.GetPeriod(0),
    remote_messages.ContinuePeriods(None),
    remote_messages.SnapshotSchedulers(),
    remote_messages.SeekSchedulers(
        SchedulerSeek([SchedulerCount(7, SchedulerProgress(7, 2)), SchedulerCount(0, None)])
    ),
    remote_messages.GetStatefulClassNames(),
    remote_messages.SnapshotEmbeddings(1, {}),
    mirror_messages.SendAverage(0, 1, [1.0]),
    mirror_messages.SendLocalGradient(0),
    mirror_messages.CheckpointMetadata(0, [1], b"{}", 0, b"", 0),
    mirror_messages.KeepLastStep(),
    mirror_messages.ApplyMirrorStep(0, ApplyStep(1, 0, [], b"")),
]


def test_examples_cover_all_proxy_requests() -> None:
    assert {type(asked) for asked in PROXY_REQUESTS} == set(get_args(ProxyRequest))


@pytest.mark.parametrize("asked", PROXY_REQUESTS, ids=lambda asked: type(asked).__name__)
def test_proxy_request_reaches_waiting_worker(asked: ProxyRequest) -> None:
    link: Any = None
    line, heeded = ProxyChannel(0), list[ProxyRequest]()
    for message in (asked, remote_messages.RpcResponse(remote_messages.RemoteStatus())):
        come = msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=remote_messages.AnyRemoteMessage)
        line.inbox.events.put(PeerMessage(link, come, None))
    line.wait_for_response(heeded.append)
    assert heeded == [asked]
