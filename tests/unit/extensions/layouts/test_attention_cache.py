"""A cache that is read late is that of its call, or the run is told to start again; it is never another one."""

from copy import copy, deepcopy

import pytest
import torch

from paceline.errors import ConfigError
from paceline.extensions.layouts.attention_cache import call_without_default_cache

pytestmark = pytest.mark.slow


def build(dropout=0.0):
    transformers = pytest.importorskip("transformers")
    rates = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), dropout)
    model = transformers.GPT2Model(transformers.GPT2Config(n_embd=8, n_layer=2, n_head=2, vocab_size=20, **rates))
    return model, torch.randint(20, (2, 5))


def call(model, *args, **kwargs):
    return call_without_default_cache(model, args, kwargs, lambda: model(*args, **kwargs))


@pytest.mark.parametrize(
    "read", [lambda output: output[1], lambda output: copy(output.cache), lambda output: deepcopy(output["cache"])]
)
def test_cache_survives_later_calls(read):
    model, ids = build()
    with torch.no_grad():
        output = call(model, ids, output_hidden_states=True)
    call(model, ids.flip(1))
    torch.testing.assert_close(read(output).layers[1].keys, model(ids).cache.layers[1].keys)


@pytest.mark.parametrize("return_dict", [True, False])
@pytest.mark.parametrize("name", ["BertModel", "GPT2Model", "GPT2LMHeadModel", "GPTNeoXModel"])
def test_output_has_same_items_as_in_plain_call(name, return_dict):
    model_class = getattr(pytest.importorskip("transformers"), name)
    config = model_class.config_class(hidden_size=8, num_hidden_layers=2, num_attention_heads=2, vocab_size=20)
    model, ids = model_class(config).eval(), torch.randint(20, (2, 5))
    expected = model(ids, output_hidden_states=True, return_dict=return_dict)
    output = call(model, ids, output_hidden_states=True, return_dict=return_dict)
    assert (type(output), len(output)) == (type(expected), len(expected))
    for index in range(len(expected)):
        if hasattr(expected[index], "layers"):
            torch.testing.assert_close(output[index].layers[1].keys, expected[index].layers[1].keys)
        else:
            torch.testing.assert_close(output[index], expected[index])


def test_output_has_no_cache_with_gradient_checkpointing():
    model, ids = build()
    model.activation_checkpointing_enable()
    assert call(model, ids, output_hidden_states=True).keys() == model(ids, output_hidden_states=True).keys()


def test_cache_may_be_passed_by_position():
    model, ids = build()
    assert call(model, ids, call(model, ids).cache).cache.get_seq_length() == 10


@pytest.mark.parametrize("change", ["dropout", "weights", "input", "mode"])
def test_call_that_would_differ_is_not_repeated(change):
    model, ids = build(dropout=0.5 if change == "dropout" else 0.0)
    output = call(model, ids)
    if change == "weights":
        model.load_state_dict(build()[0].state_dict())
    elif change == "input":
        ids.zero_()
    elif change == "mode":
        model.eval()
    with pytest.raises(ConfigError) as raised:
        output.cache.get_seq_length()
    assert raised.value.required_options == {"kv_cache": "on"}
