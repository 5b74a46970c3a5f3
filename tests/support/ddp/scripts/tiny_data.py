"""Makes the small data sets and models of the programs that use real libraries. Nothing is downloaded."""

import random

import torch
from torch.utils.data import TensorDataset

WORDS = [f"w{index}" for index in range(24)]


def points(count, seed):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 10, generator=generator)
    return TensorDataset(inputs, (inputs[:, :3] + torch.randn(count, 3, generator=generator)).argmax(1))


def sentences(count, seed):
    draw = random.Random(seed)
    return [" ".join(draw.choices(WORDS, k=draw.randrange(3, 9))) for _ in range(count)]


def word_tokenizer():
    import tokenizers

    vocabulary = {word: index for index, word in enumerate(["[PAD]", "[UNK]", "[EOS]", *WORDS])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "[UNK]"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return tokenizer


def transformers_tokenizer():
    from transformers import PreTrainedTokenizerFast

    special = {"pad_token": "[PAD]", "unk_token": "[UNK]", "eos_token": "[EOS]"}
    return PreTrainedTokenizerFast(tokenizer_object=word_tokenizer(), model_max_length=32, **special)


def transformer_sizes():
    sizes = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 16, "max_position_embeddings": 32}
    return sizes | {"num_hidden_layers": 1, "num_attention_heads": 2, "pad_token_id": 0}


class TokenIds:
    pad_id = 0


def token_samples(_tokenizer, count):
    rows = ([1 + WORDS.index(word) for word in text.split()] for text in sentences(count, seed=0))
    return [{"tokens": row, "labels": row} for row in rows]
