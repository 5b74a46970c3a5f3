"""Warns of scripts that train differently with several workers than in one process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from paceline.core.patches import patch_list
from paceline.errors import format_warning

_NUM_RNN_BATCHES_CHECKED = 3  # number of initial batches that are checked for an RNN state carried between batches


def warn_on_carried_rnn_state(
    model: nn.Module, get_num_batches: Callable[[], int], warn: Callable[[str], None]
) -> None:
    """Warns if an RNN starts a batch from an earlier batch's hidden state (truncated backpropagation through time).

    That goes wrong because other workers get the batches in between. ``get_num_batches`` returns the number of batches
    that the script has read.
    """
    layers = {layer for layer in model.modules() if isinstance(layer, nn.RNNBase)}
    # Layer -> (number of its last batch, the hidden-state tensors that it returned, by address).
    last_outputs: dict[nn.Module, tuple[int, dict[int, Tensor]]] = {}

    def on_forward(layer: nn.Module, inputs: tuple[Any, ...], outputs: Any) -> None:
        if layer not in layers or not layer.training:
            return
        batch = get_num_batches()
        input_states = _tensors_by_address(inputs[1]) if len(inputs) > 1 else {}
        previous_batch, states = last_outputs.get(layer, (batch, {}))
        last_outputs[layer] = batch, _tensors_by_address(outputs[1])
        if previous_batch < batch and input_states.keys() & states.keys():
            warn(
                format_warning(
                    f"the {type(layer).__name__} starts from its state after this worker's last batch, but other "
                    "workers have the batches in between",
                    why="the workers take batches in turn",
                    fix="paceline run --assign block, which gives each worker consecutive batches",
                )
            )
            handle.remove()
        elif batch >= _NUM_RNN_BATCHES_CHECKED:
            handle.remove()

    if layers:
        # A global hook, since a hook on the layer itself would be copied and saved with the model.
        handle = patch_list.CARRIED_RNN_STATE.register("register_module_forward_hook", on_forward)


def _tensors_by_address(state: Any) -> dict[int, Tensor]:
    tensors = state if isinstance(state, tuple) else (state,)
    return {tensor.untyped_storage().data_ptr(): tensor for tensor in tensors if isinstance(tensor, Tensor)}
