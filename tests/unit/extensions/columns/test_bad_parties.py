"""A party refuses requests of another owner for its table or its parameters."""

import random
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

from paceline.errors import ConfigError
from paceline.extensions.columns import party_messages
from paceline.extensions.columns.columns_module import Columns
from paceline.extensions.columns.key_join import Keys
from paceline.extensions.columns.owner_secret import own_secret
from paceline.extensions.columns.party import Party
from paceline.network import tensor_commands
from paceline.network.tensor_channel import TensorHeader
from tests.fuzz.decoders import damaged

KEYS = Keys.of([[4, 7]])
WEIGHT = "net.weight"
ASKED = [
    (party_messages.ROWS, party_messages.AskedRows(KEYS.described), KEYS.tensors()),
    (party_messages.SPELLED, None, [torch.tensor([0]), torch.tensor([0, 1]), torch.tensor([52], dtype=torch.uint8)]),
    (party_messages.COMPUTE, party_messages.Compute(b"\1\1", b"\1\1\1", ""), [torch.tensor([0, 3, -1])]),
    (party_messages.GRADIENT, party_messages.PartyGradient(1, b""), [torch.ones(3, 2)]),
    (
        party_messages.OPTIMIZER,
        party_messages.PartyOptimizer("torch.optim.sgd:SGD", msgspec.msgpack.encode([{"lr": 0.1}]), [0, 0, 0]),
        [],
    ),
    (party_messages.OPTIMIZER, party_messages.PartyOptimizer("os:_exit", msgspec.msgpack.encode([{}]), [0, 0, 0]), []),
    (party_messages.BEGIN, 0, []),
    (party_messages.STEP, party_messages.PartyStep(1, {0: 1.0}, b"\1\1\1"), []),
    (party_messages.NORM, party_messages.Norm(2.0, b"\1\1\1", {0: 1.0}), []),
    (party_messages.SAVE, party_messages.Save(1, 2), []),
    (party_messages.LOAD, 1, []),
    (tensor_commands.SCALE, 0.5, []),
    (tensor_commands.READ, tensor_commands.TensorRef(WEIGHT), []),
    (tensor_commands.READ, tensor_commands.TensorRef(WEIGHT, gradient=True), []),
    (tensor_commands.WRITE, tensor_commands.TensorRef(WEIGHT), [torch.ones(2, 3)]),
    (tensor_commands.READ_STATE, WEIGHT, []),
    (tensor_commands.WRITE_STATE, tensor_commands.ParameterState(WEIGHT, {}, []), []),
]


@pytest.fixture
def office(tmp_path: Path) -> Party:
    columns = Columns(keys=[[1, 2, 3, 4]], features=torch.rand(4, 3), net=nn.Linear(3, 2))
    party = Party("weather", columns, tmp_path, secret=b"secret")
    party.enter(party_messages.PartyWelcome("weather", "run", "launch", [1]))
    return party


@pytest.mark.parametrize(
    "order", [tensor_commands.READ, tensor_commands.WRITE, tensor_commands.READ_STATE, tensor_commands.WRITE_STATE]
)
def test_parameters_are_refused_in_words(office: Party, order: str):
    told, tensors = next((told, tensors) for one, told, tensors in ASKED if one == order)
    with pytest.raises(ConfigError, match="weather does not show its parameters"):
        office.obey(0, TensorHeader(1, 0, 1, order=order, told=party_messages.encode(told)), tensors)


def numbers(party: Party, keys: list[int]) -> list[int]:
    asked = Keys.of([keys]) if party._columns.match == "open" else Keys.of([[str(key) for key in keys]])
    order, told = party_messages.ROWS, party_messages.AskedRows(asked.described)
    if party._columns.match == "psi":
        order, told = party_messages.SPELLED, None
    answer = party.obey(0, TensorHeader(1, 0, 1, order=order, told=party_messages.encode(told)), asked.tensors())
    assert answer is not None
    return answer[1][0].tolist()


def outputs(party: Party, rows: list[int]) -> list[float]:
    told = party_messages.encode(party_messages.Compute(b"\0\0", b"\0", ""))
    answer = party.obey(0, TensorHeader(1, 0, 1, order=party_messages.COMPUTE, told=told), [torch.tensor(rows)])
    assert answer is not None
    return answer[1][0].flatten().tolist()


@pytest.mark.parametrize("match", ["open", "psi"])
def test_row_numbers_do_not_tell_where_in_the_table_a_key_is(tmp_path: Path, match: str):
    if match == "psi":
        pytest.importorskip("private_set_intersection", reason="openmined-psi is not installed")
    debts = torch.arange(1000.0, 0, -1)[:, None]  # the table is sorted by it
    secret = own_secret(tmp_path)

    def party(run: str, secret: bytes = secret) -> Party:
        columns = Columns(keys=[list(range(1000))], features=debts, net=nn.Flatten(), match=match)
        party = Party("weather", columns, tmp_path, secret=secret)
        party.enter(party_messages.PartyWelcome("weather", run, "launch", [1]))
        return party

    first = numbers(party("run"), list(range(1000)))
    assert sorted(first) == list(range(1000))
    assert abs(float(np.corrcoef(first, range(1000))[0, 1])) < 0.15
    assert outputs(party("run"), [*first, -1]) == [*debts.flatten().tolist(), 0.0]
    assert own_secret(tmp_path) == secret
    assert numbers(party("run"), list(range(1000))) == first  # of a process that was killed, or a run that is resumed
    for other in (party("run 2"), party("run", b"another owner")):
        assert numbers(other, list(range(1000))) != first


def test_party_that_has_lost_what_it_has_learned_does_not_go_on_untrained(tmp_path: Path):
    columns = Columns(keys=[[1, 2]], features=torch.rand(2, 3), net=nn.Linear(3, 2))
    with pytest.raises(ConfigError, match="has trained 7 steps in this run, and what it has learned is not here"):
        Party("weather", columns, tmp_path).enter(party_messages.PartyWelcome("weather", "run", "launch", [1], steps=7))


def test_keys_that_are_matched_in_private_are_not_looked_up_openly(tmp_path: Path):
    columns = Columns(keys=[[1, 2]], features=torch.rand(2, 3), net=nn.Linear(3, 2), match="psi")
    order, told, tensors = ASKED[0]
    with pytest.raises(ConfigError, match="weather matches keys in private only"):
        Party("weather", columns, tmp_path).obey(
            0, TensorHeader(1, 0, 1, order=order, told=party_messages.encode(told)), tensors
        )


def test_nothing_that_can_be_asked_shows_a_secret(office: Party):
    secrets = {value.item() for tensor in office._tensors.values() for value in tensor.flatten() if value != 0}
    secrets |= {value.item() for value in office._columns._table.features.flatten()}
    some, answers = random.Random(0), 0
    for _ in range(1500):
        order, told, tensors = some.choice(ASKED)
        data = party_messages.encode(told)
        if some.random() < 0.7:
            data = bytes(damaged(data, [party_messages.encode(one) for _, one, _ in ASKED], some))
        note = TensorHeader(
            some.randrange(3), 0, 1, order=order, told=data, trains=some.random() < 0.5, fresh=b"\1\1\1"
        )
        try:
            office.can(note, {0: note})
            answer = office.obey(0, note, tensors)
        except Exception:  # noqa: BLE001  the party's process tells the worker, see serving.py
            continue
        for tensor in answer[1] if answer is not None else ():
            answers += 1
            assert secrets.isdisjoint(tensor.flatten().tolist())
    assert answers > 20
