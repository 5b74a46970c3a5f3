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
from paceline.extensions.columns.owner_secret import load_or_create_secret
from paceline.extensions.columns.party import PartyTrainer
from paceline.network import tensor_commands
from paceline.network.tensor_channel import TensorHeader
from tests.fuzz.decoders import damaged

KEYS = Keys.from_columns([[4, 7]])
WEIGHT = "net.weight"
REQUESTS = [
    (party_messages.LOOKUP_ROWS, party_messages.RowLookupRequest(KEYS.column_kinds), KEYS.to_tensors()),
    (
        party_messages.LOOKUP_MATCHED_KEYS,
        None,
        [torch.tensor([0]), torch.tensor([0, 1]), torch.tensor([52], dtype=torch.uint8)],
    ),
    (party_messages.FORWARD, party_messages.PartyForwardRequest(b"\1\1", b"\1\1\1", ""), [torch.tensor([0, 3, -1])]),
    (party_messages.BACKWARD, party_messages.PartyBackwardRequest(1, b""), [torch.ones(3, 2)]),
    (
        party_messages.CREATE_OPTIMIZER,
        party_messages.PartyOptimizerConfig("torch.optim.sgd:SGD", msgspec.msgpack.encode([{"lr": 0.1}]), [0, 0, 0]),
        [],
    ),
    (
        party_messages.CREATE_OPTIMIZER,
        party_messages.PartyOptimizerConfig("os:_exit", msgspec.msgpack.encode([{}]), [0, 0, 0]),
        [],
    ),
    (party_messages.START_TRAINING, 0, []),
    (party_messages.STEP_DONE, party_messages.PartyStepReport(1, {0: 1.0}, b"\1\1\1"), []),
    (party_messages.GRADIENT_NORM, party_messages.GradientNormRequest(2.0, b"\1\1\1", {0: 1.0}), []),
    (party_messages.SAVE_CHECKPOINT, party_messages.SavePartyCheckpoint(1, 2), []),
    (party_messages.LOAD_CHECKPOINT, 1, []),
    (tensor_commands.SCALE_GRADIENTS, 0.5, []),
    (tensor_commands.READ, tensor_commands.TensorRef(WEIGHT), []),
    (tensor_commands.READ, tensor_commands.TensorRef(WEIGHT, is_gradient=True), []),
    (tensor_commands.WRITE, tensor_commands.TensorRef(WEIGHT), [torch.ones(2, 3)]),
    (tensor_commands.READ_STATE, WEIGHT, []),
    (tensor_commands.WRITE_STATE, tensor_commands.ParameterOptimizerState(WEIGHT, {}, []), []),
]


@pytest.fixture
def office(tmp_path: Path) -> PartyTrainer:
    columns = Columns(keys=[[1, 2, 3, 4]], features=torch.rand(4, 3), net=nn.Linear(3, 2))
    party = PartyTrainer("weather", columns, tmp_path, secret=b"secret")
    party.join_run(party_messages.PartyWelcome("weather", "run", "launch", [1]))
    return party


@pytest.mark.parametrize(
    "order", [tensor_commands.READ, tensor_commands.WRITE, tensor_commands.READ_STATE, tensor_commands.WRITE_STATE]
)
def test_party_rejects_requests_for_parameters(office: PartyTrainer, order: str):
    payload, tensors = next((payload, tensors) for request_kind, payload, tensors in REQUESTS if request_kind == order)
    with pytest.raises(ConfigError, match="weather does not show its parameters"):
        office.handle_message(
            0, TensorHeader(1, 0, 1, command=order, argument=party_messages.encode_argument(payload)), tensors
        )


def request_row_indices(party: PartyTrainer, keys: list[int]) -> list[int]:
    asked = (
        Keys.from_columns([keys])
        if party._submodel.match == "open"
        else Keys.from_columns([[str(key) for key in keys]])
    )
    order, payload = party_messages.LOOKUP_ROWS, party_messages.RowLookupRequest(asked.column_kinds)
    if party._submodel.match == "psi":
        order, payload = party_messages.LOOKUP_MATCHED_KEYS, None
    answer = party.handle_message(
        0, TensorHeader(1, 0, 1, command=order, argument=party_messages.encode_argument(payload)), asked.to_tensors()
    )
    assert answer is not None
    return answer[1][0].tolist()


def request_outputs(party: PartyTrainer, rows: list[int]) -> list[float]:
    payload = party_messages.encode_argument(party_messages.PartyForwardRequest(b"\0\0", b"\0", ""))
    answer = party.handle_message(
        0, TensorHeader(1, 0, 1, command=party_messages.FORWARD, argument=payload), [torch.tensor(rows)]
    )
    assert answer is not None
    return answer[1][0].flatten().tolist()


@pytest.mark.slow
@pytest.mark.parametrize("match", ["open", "psi"])
def test_row_indices_do_not_reveal_key_positions(tmp_path: Path, match: str):
    if match == "psi":
        pytest.importorskip("private_set_intersection", reason="openmined-psi is not installed")
    debts = torch.arange(1000.0, 0, -1)[:, None]  # the table is sorted by it
    secret = load_or_create_secret(tmp_path)

    def party(run: str, secret: bytes = secret) -> PartyTrainer:
        columns = Columns(keys=[list(range(1000))], features=debts, net=nn.Flatten(), match=match)
        party = PartyTrainer("weather", columns, tmp_path, secret=secret)
        party.join_run(party_messages.PartyWelcome("weather", run, "launch", [1]))
        return party

    first = request_row_indices(party("run"), list(range(1000)))
    assert sorted(first) == list(range(1000))
    assert abs(float(np.corrcoef(first, range(1000))[0, 1])) < 0.15
    assert request_outputs(party("run"), [*first, -1]) == [*debts.flatten().tolist(), 0.0]
    assert load_or_create_secret(tmp_path) == secret
    # Of a process that was killed, or a run that is resumed.
    assert request_row_indices(party("run"), list(range(1000))) == first
    for other in (party("run 2"), party("run", b"another owner")):
        assert request_row_indices(other, list(range(1000))) != first


def test_party_with_lost_state_does_not_continue_untrained(tmp_path: Path):
    columns = Columns(keys=[[1, 2]], features=torch.rand(2, 3), net=nn.Linear(3, 2))
    with pytest.raises(ConfigError, match="has trained 7 steps in this run, and what it has learned is not here"):
        PartyTrainer("weather", columns, tmp_path).join_run(
            party_messages.PartyWelcome("weather", "run", "launch", [1], last_saved_step=7)
        )


def test_private_keys_cannot_be_queried_openly(tmp_path: Path):
    columns = Columns(keys=[[1, 2]], features=torch.rand(2, 3), net=nn.Linear(3, 2), match="psi")
    order, payload, tensors = REQUESTS[0]
    with pytest.raises(ConfigError, match="weather matches keys in private only"):
        PartyTrainer("weather", columns, tmp_path).handle_message(
            0, TensorHeader(1, 0, 1, command=order, argument=party_messages.encode_argument(payload)), tensors
        )


def test_fuzzed_requests_reveal_no_secret(office: PartyTrainer):
    secrets = {
        value.item() for tensor in office._parameters_and_buffers.values() for value in tensor.flatten() if value != 0
    }
    secrets |= {value.item() for value in office._submodel._table.features.flatten()}
    rng, answers = random.Random(0), 0
    for _ in range(1500):
        order, payload, tensors = rng.choice(REQUESTS)
        data = party_messages.encode_argument(payload)
        if rng.random() < 0.7:
            data = bytes(
                damaged(data, [party_messages.encode_argument(valid_payload) for _, valid_payload, _ in REQUESTS], rng)
            )
        note = TensorHeader(
            rng.randrange(3),
            0,
            1,
            command=order,
            argument=data,
            needs_backward=rng.random() < 0.5,
            grad_reset_mask=b"\1\1\1",
        )
        try:
            office.can_handle_message_now(note, {0: note})
            answer = office.handle_message(0, note, tensors)
        except Exception:  # noqa: BLE001  the party's process tells the worker, see serving.py
            continue
        for tensor in answer[1] if answer is not None else ():
            answers += 1
            assert secrets.isdisjoint(tensor.flatten().tolist())
    assert answers > 20
