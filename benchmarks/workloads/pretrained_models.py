"""Two pretrained models that learn which package of the standard library a piece of source is from, with their data."""

from __future__ import annotations

import random
import sysconfig
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
DISTILGPT2 = "distilbert/distilgpt2"
PACKAGES = (
    *("asyncio", "email", "encodings", "http", "idlelib", "importlib"),
    *("logging", "multiprocessing", "tkinter", "unittest", "urllib", "xml"),
)
_MAX_TEXTS_PER_PACKAGE = 1200
_MIN_LINE_LENGTH = 30
_LINE_TOKENS = 16
_PASSAGE_LINES = 4
_PASSAGE_TOKENS = 64
_NUM_HELD_OUT = 1024
_PADDING = 0


class LineClassifier(nn.Module):
    """Maps rows of tokens, each followed by its label, to their mean loss."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model.train()

    def forward(self, rows: Tensor) -> Any:
        tokens = rows[:, :-1]
        return self.model(input_ids=tokens, attention_mask=tokens != _PADDING, labels=rows[:, -1]).loss


def make_minilm() -> nn.Module:
    return LineClassifier(_load_classifier(MINILM))


def make_lora() -> nn.Module:
    from peft import LoraConfig, get_peft_model

    return LineClassifier(
        get_peft_model(_load_classifier(DISTILGPT2), LoraConfig(task_type="SEQ_CLS", fan_in_fan_out=True))
    )


def _load_classifier(name: str) -> Any:
    from transformers import AutoModelForSequenceClassification, logging

    logging.set_verbosity_error()  # the head is new
    logging.disable_progress_bar()
    return AutoModelForSequenceClassification.from_pretrained(name, num_labels=len(PACKAGES), pad_token_id=_PADDING)


def draw_lines(model_name: str, num_samples: int) -> tuple[Tensor, Tensor]:
    """Returns random rows to train on, which repeat only once all are used, and fixed held-out ones."""
    return _draw_rows(model_name, num_samples, _long_lines, _LINE_TOKENS)


def draw_passages(model_name: str, num_samples: int) -> tuple[Tensor, Tensor]:
    """Like ``draw_lines``, but a row has several consecutive lines."""
    return _draw_rows(model_name, num_samples, _passages, _PASSAGE_TOKENS)


def _long_lines(source: str) -> list[str]:
    return [line for line in map(str.strip, source.splitlines()) if len(line) > _MIN_LINE_LENGTH]


def _passages(source: str) -> list[str]:
    lines = _long_lines(source)
    return [" ".join(lines[start : start + _PASSAGE_LINES]) for start in range(0, len(lines), _PASSAGE_LINES)]


def _draw_rows(
    model_name: str, num_samples: int, split: Callable[[str], list[str]], num_tokens: int
) -> tuple[Tensor, Tensor]:
    from transformers import AutoTokenizer

    library = Path(sysconfig.get_paths()["stdlib"])
    labelled = []
    for label, package in enumerate(PACKAGES):
        sources = (path.read_text(errors="ignore") for path in (library / package).rglob("*.py"))
        texts = sorted({text for source in sources for text in split(source)})
        labelled += [(text, label) for text in random.Random(0).sample(texts, min(len(texts), _MAX_TEXTS_PER_PACKAGE))]
    random.Random(0).shuffle(labelled)
    tokenizer = AutoTokenizer.from_pretrained(model_name)
    encoded = tokenizer([text for text, _ in labelled], truncation=True, max_length=num_tokens).input_ids
    rows = torch.tensor(
        [
            [*tokens, *[_PADDING] * (num_tokens - len(tokens)), label]
            for tokens, (_, label) in zip(encoded, labelled, strict=True)
        ]
    )
    held_out, training = rows[:_NUM_HELD_OUT], rows[_NUM_HELD_OUT:]
    order = torch.cat([torch.randperm(len(training)) for _ in range(num_samples // len(training) + 1)])
    return training[order[:num_samples]], held_out
