"""Claims about two hosts with a codec: by torchrun's environment, as users have it."""

from __future__ import annotations

import json

import pytest

from paceline.hosts.codecs.codec_registry import make_codec
from tests.support.hosts.namespaces import Host
from tests.support.hosts.two_ranks import start
from tests.support.processes.runner import Runner

pytestmark = pytest.mark.timeout(400)
STEPS, SIZE = 120, 256

# A layer learns another one, of float32.
TRAIN = f"""
import json
import torch
import paceline

torch.manual_seed(0)
wanted, inputs = torch.randn({SIZE}, {SIZE}) / 16, torch.randn({STEPS} * 32, {SIZE})
layer = torch.nn.Linear({SIZE}, {SIZE}, bias=False)
optimizer = torch.optim.SGD(layer.parameters(), lr=6.0)
run = paceline.init()
layer, optimizer, loader = run.wrap(
    layer, optimizer, torch.utils.data.DataLoader(torch.utils.data.TensorDataset(inputs), batch_size=16)
)
for (batch,) in loader:
    loss = (layer(batch) - batch @ wanted.T).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
with open(f"{{run.rank}}.json", "w") as file:
    json.dump([loss.item(), layer.weight.sum(1).tolist()], file)
"""


@pytest.mark.long
@pytest.mark.parametrize("pace", ["sync", "bounded:1"])
def test_codec_compresses_traffic_and_training_converges(pace: str, runner: Runner, hosts: tuple[Host, Host]) -> None:
    runner.write("train.py", TRAIN)
    first, second = start(runner, hosts, "train.py", PACELINE_CODEC="int4", PACELINE_PACE=pace)
    peer_result, ended = second.end(), first.end()
    assert (ended.code, peer_result.code) == (0, 0), ended.err + peer_result.err
    (loss, weights), (_, others) = (json.loads((runner.cwd / f"{rank}.json").read_text()) for rank in (0, 1))
    assert weights == others  # to the bit
    assert loss < 0.1  # it begins at 1.3
    codec = make_codec("int4")
    assert codec is not None
    # Each step either the halves of two gradients and of their average, or one gradient and what comes back; and the
    # parameters as they are once to begin with, and once at an epoch's end.
    encoded, plain = 2 * codec.encoded_size_bytes(SIZE * SIZE), 4 * SIZE * SIZE
    assert ended.summary["bytes_sent"] < STEPS * encoded + 4 * plain
    assert "does not compress" not in ended.out + ended.err


@pytest.mark.long
def test_codec_warns_once_of_float64_model(runner: Runner, hosts: tuple[Host, Host]) -> None:
    runner.write("train.py", TRAIN.replace("torch.manual_seed(0)", "torch.set_default_dtype(torch.float64)"))
    first, second = start(runner, hosts, "train.py", PACELINE_CODEC="int4", PACELINE_STEPS="2")
    peer_result, ended = second.end(), first.end()
    assert (ended.code, peer_result.code) == (0, 0), ended.err + peer_result.err
    assert (ended.out + ended.err).count("--codec int4 does not compress the gradients of float64 parameters") == 1
