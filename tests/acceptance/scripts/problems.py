"""The models and data that the scripts and the oracle share. Their losses are smooth, and the learning rates are too
low to converge, so rounding errors stay small and every gradient shows in the result."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

BATCH_SIZE = 8
EPOCHS = 22


class Regression:
    """An MLP with about 4 * width² bytes. Each sample begins with its number."""

    def __init__(self, width, num_samples):
        torch.manual_seed(0)
        inputs = torch.randn(num_samples, 32)
        self.dataset = TensorDataset(torch.arange(num_samples), inputs, inputs[:, :4].sin())
        layers = nn.Linear(32, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 4)
        self.model = nn.Sequential(*layers)
        self.learning_rate = 0.005 / width

    def compute_loss(self, model, batch):
        _, inputs, targets = batch
        return nn.functional.mse_loss(model(inputs), targets)


class TextClassification:
    """A BERT without dropout, with about 100 * width² bytes. A sample's first token is its number."""

    def __init__(self, width, num_samples):
        from transformers import BertConfig, BertForSequenceClassification

        torch.manual_seed(0)
        tokens = torch.randint(16, (num_samples, 8))
        tokens[:, 0] = torch.arange(num_samples)
        self.dataset = [{"input_ids": row, "labels": row[1] % 2} for row in tokens]
        sizes = {"hidden_size": width, "intermediate_size": 4 * width, "num_hidden_layers": 2, "num_attention_heads": 2}
        dropouts = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
        config = BertConfig(vocab_size=num_samples, max_position_embeddings=8, **sizes, **dropouts)
        self.model = BertForSequenceClassification(config)
        self.learning_rate = 0.005 / width

    def compute_loss(self, model, batch):
        return model(**batch).loss
