"""The five jobs of ``benchmarks.final_model``. Each is cut down until it trains in seconds, and has no dropout.

``prepare`` writes a job's data and pretrained weights to a folder once, so that no run has to download or tokenize.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file
from torch import Tensor, nn, optim

from benchmarks.workloads import pretrained_models
from benchmarks.workloads.byte_models import AttentionBlock, ByteModel, draw_windows

PREPARED = Path(__file__).parents[2] / ".cache" / "final_model"
_RESNET = "timm/resnet18.a1_in1k"
_IMAGE_SIZE = 24
_MLP_CONTEXT = 6


class SmallJob(NamedTuple):
    """A model maps rows to their mean loss. ``make_rows`` returns so many to train on, and the held-out ones."""

    make_model: Callable[[], nn.Module]
    make_rows: Callable[[int], tuple[Tensor, Tensor]]
    make_optimizer: Callable[..., optim.Optimizer]
    first_lr: float  # where the search for the best rate starts
    batch_size: int
    num_steps: int
    batch_s: float  # to which a pause stretches a batch: about ten times what it takes
    has_one_cycle: bool = False  # OneCycleLR, in place of a warm-up and a linear decay
    max_grad_norm: float = 0.0


def prepare(name: str) -> None:
    path = PREPARED / f"{name}.safetensors"
    if not path.exists():
        PREPARED.mkdir(parents=True, exist_ok=True)
        job = JOBS[name]
        torch.manual_seed(0)
        training, held_out = (rows.contiguous().clone() for rows in job.make_rows(job.num_steps * job.batch_size))
        save_file({"training": training, "held_out": held_out}, path.with_suffix(".tmp"))
        path.with_suffix(".tmp").rename(path)


def load_rows(name: str) -> tuple[Tensor, Tensor]:
    """Returns the rows to train on, and the held-out ones."""
    rows = load_file(PREPARED / f"{name}.safetensors")
    return rows["training"], rows["held_out"]


def draw_training_rows(name: str, num_steps: int, seed: int) -> Tensor:
    """Returns the rows in the seed's order. A shorter job gets the first ones."""
    rows, _ = load_rows(name)
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(seed))
    return rows[order[: num_steps * JOBS[name].batch_size]]


def _draw_lines(model_name: str, num_samples: int) -> tuple[Tensor, Tensor, Tensor]:
    """Also returns the ids of the tokens that the rows use. The rows have indices into those, and 0 for padding."""
    training, held_out = pretrained_models.draw_lines(model_name, num_samples)
    vocabulary = F.pad(torch.cat([training, held_out])[:, :-1], (1, 0)).unique()
    for rows in training, held_out:
        rows[:, :-1] = torch.searchsorted(vocabulary, rows[:, :-1].contiguous())
    return training, held_out, vocabulary


def _cut_embedding(model: Any, vocabulary: Tensor) -> None:
    table = model.get_input_embeddings().weight.detach()[vocabulary]
    model.resize_token_embeddings(len(vocabulary)).weight.data.copy_(table)


def _quiet_transformers() -> None:
    from transformers import logging

    logging.set_verbosity_error()
    logging.disable_progress_bar()


def _prepare_minilm(num_samples: int) -> tuple[Tensor, Tensor]:
    """Also saves the model's first two layers."""
    from transformers import AutoModel

    training, held_out, vocabulary = _draw_lines(pretrained_models.MINILM, num_samples)
    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    model = AutoModel.from_pretrained(pretrained_models.MINILM, num_hidden_layers=2, **no_dropout)
    _cut_embedding(model, vocabulary)
    model.save_pretrained(PREPARED / "minilm")
    return training, held_out


class MiniLmClassifier(nn.Module):
    """Classifies the mean of the tokens, since the first token of a cut model knows little of the others."""

    def __init__(self) -> None:
        from transformers import AutoModel

        super().__init__()
        _quiet_transformers()
        self.bert = AutoModel.from_pretrained(PREPARED / "minilm", add_pooling_layer=False).train()
        self.head = nn.Linear(self.bert.config.hidden_size, len(pretrained_models.PACKAGES))

    def forward(self, rows: Tensor) -> Tensor:
        mask = rows[:, :-1] > 0
        hidden = self.bert(rows[:, :-1], attention_mask=mask).last_hidden_state
        return F.cross_entropy(self.head((hidden * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)), rows[:, -1])


def _prepare_gpt2(num_samples: int) -> tuple[Tensor, Tensor]:
    """Also saves the model's first and last layer, and a tokenizer that can only pad. The rows have no label."""
    from transformers import AutoModelForCausalLM, GPT2Tokenizer

    training, held_out, vocabulary = _draw_lines(pretrained_models.DISTILGPT2, num_samples)
    GPT2Tokenizer({"<|endoftext|>": 0}, []).save_pretrained(PREPARED / "gpt2")
    zeros = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0) | {"bos_token_id": 0, "eos_token_id": 0}
    model = AutoModelForCausalLM.from_pretrained(pretrained_models.DISTILGPT2, **zeros)
    del model.transformer.h[1:-1]
    model.config.n_layer = 2
    _cut_embedding(model, vocabulary)
    model.save_pretrained(PREPARED / "gpt2")
    return training[:, :-1], held_out[:256, :-1]


class LanguageModel(nn.Module):
    def __init__(self, adapter: Path) -> None:
        from peft import PeftModel
        from transformers import AutoModelForCausalLM

        super().__init__()
        _quiet_transformers()
        self.model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(PREPARED / "gpt2"), adapter)

    def forward(self, rows: Tensor) -> Any:
        return self.model(input_ids=rows, labels=rows.where(rows > 0, -100)).loss


class DigitsResNet(nn.Module):
    """The first half of a pretrained ResNet-18, with a new head. A row has an image's pixels, and then its label."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(3, 64, 7, 2, 3, bias=False)
        self.bn1 = nn.BatchNorm2d(64)
        self.layer1 = nn.Sequential(ResidualBlock(64, 64), ResidualBlock(64, 64))
        self.layer2 = nn.Sequential(ResidualBlock(64, 128), ResidualBlock(128, 128))
        self.load_state_dict(load_file(PREPARED / "resnet.safetensors"))
        self.head = nn.Linear(128, 10)

    def forward(self, rows: Tensor) -> Tensor:
        images = rows[:, :-1].view(-1, 1, _IMAGE_SIZE, _IMAGE_SIZE).expand(-1, 3, -1, -1)
        features = self.layer2(self.layer1(F.max_pool2d(self.bn1(self.conv1(images)).relu(), 3, 2, 1)))
        return F.cross_entropy(self.head(features.mean((2, 3))), rows[:, -1].long())


class ResidualBlock(nn.Module):
    def __init__(self, width: int, new_width: int) -> None:
        super().__init__()
        stride = new_width // width
        self.conv1 = nn.Conv2d(width, new_width, 3, stride, 1, bias=False)
        self.bn1 = nn.BatchNorm2d(new_width)
        self.conv2 = nn.Conv2d(new_width, new_width, 3, 1, 1, bias=False)
        self.bn2 = nn.BatchNorm2d(new_width)
        self.downsample = nn.Sequential()
        if stride > 1:
            self.downsample.extend([nn.Conv2d(width, new_width, 1, stride, bias=False), nn.BatchNorm2d(new_width)])

    def forward(self, hidden: Tensor) -> Tensor:
        return F.relu(self.downsample(hidden) + self.bn2(self.conv2(self.bn1(self.conv1(hidden)).relu())))


def _prepare_resnet(num_samples: int) -> tuple[Tensor, Tensor]:
    """Also saves the weights. The images are scikit-learn's digits, each time with another distortion and noise."""
    from huggingface_hub import hf_hub_download
    from sklearn.datasets import load_digits

    weights = load_file(hf_hub_download(_RESNET, "model.safetensors"))
    kept = {name: value for name, value in weights.items() if name.startswith(("conv1", "bn1", "layer1", "layer2"))}
    save_file(kept, PREPARED / "resnet.safetensors")
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))

    def distort(indices: Tensor) -> Tensor:
        transforms = 1.3 * torch.eye(2, 3) + 0.25 * torch.randn(len(indices), 2, 3)
        grid = F.affine_grid(transforms, [len(indices), 1, _IMAGE_SIZE, _IMAGE_SIZE], align_corners=False)
        images = F.grid_sample(pixels[indices].float().view(-1, 1, 8, 8) / 8, grid, align_corners=False).flatten(1)
        return torch.column_stack([images + 0.2 * torch.randn_like(images), labels[indices]])

    held_out, training = torch.randperm(len(labels)).tensor_split([512])
    return distort(training[torch.randint(len(training), (num_samples,))]), distort(held_out.repeat(4))


class ByteMlp(nn.Module):
    """Predicts a row's last byte."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(128, 16)
        self.layers = nn.Sequential(
            nn.Linear(16 * _MLP_CONTEXT, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 128)
        )

    def forward(self, rows: Tensor) -> Tensor:
        return F.cross_entropy(self.layers(self.table(rows[:, :-1]).flatten(1)), rows[:, -1])


def _draw_short_windows(num_samples: int) -> tuple[Tensor, Tensor]:
    training, held_out = draw_windows(num_samples)
    return training[:, : _MLP_CONTEXT + 1], held_out.unfold(1, _MLP_CONTEXT + 1, 1).flatten(0, 1)


JOBS = {
    "finetune": SmallJob(MiniLmClassifier, _prepare_minilm, optim.AdamW, 8e-4, 16, 120, 0.7, max_grad_norm=1.0),
    # TRL makes its model, optimizer and schedule. The model here loads the adapter that a run has saved.
    "lora": SmallJob(partial(LanguageModel, Path("adapter")), _prepare_gpt2, optim.AdamW, 8e-3, 8, 80, 0.7),
    "transformer": SmallJob(partial(ByteModel, AttentionBlock, 64, 2), draw_windows, optim.AdamW, 4e-3, 16, 480, 0.15),
    "cnn": SmallJob(DigitsResNet, _prepare_resnet, optim.AdamW, 4e-3, 16, 320, 0.25, has_one_cycle=True),
    "mlp": SmallJob(ByteMlp, _draw_short_windows, partial(optim.SGD, momentum=0.9), 0.2, 64, 480, 0.15),
}
