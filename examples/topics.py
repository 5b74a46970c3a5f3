"""Language: a pretrained model learns to sort sentences by topic, as one sorts mail to departments.

    pip install transformers
    paceline run --workers 2 examples/topics.py        # alone: python examples/topics.py

The sentences say what functions of Python's standard library do, and the topics are its packages. A BERT of 22 million
parameters learns from 500 sentences and sorts 500 others. --model takes another one by its name on
Hugging Face. The baseline is logistic regression on the words.
Its accuracy is 81 %, the baseline's 72 %. The model is a download of 90 MB.

The text comes with Python (PSF licence). The model is all-MiniLM-L6-v2 of Sentence Transformers (Apache 2.0).
"""

import argparse
import ast
import sysconfig
from pathlib import Path

import torch
import torch.nn.functional as F
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset
from transformers import AutoModel, AutoTokenizer, PreTrainedModel

import paceline

TOPICS = ["asyncio", "email", "http", "importlib", "logging", "multiprocessing", "tkinter", "unittest", "urllib", "xml"]


class Sorter(nn.Module):
    """The mean of what the pretrained model makes of a sentence's words, and a new layer that scores the topics."""

    def __init__(self, encoder: PreTrainedModel) -> None:
        super().__init__()
        encoder.embeddings.requires_grad_(False)  # half of the parameters, and they are good as they are
        self.encoder, self.scores = encoder, nn.Linear(encoder.config.hidden_size, len(TOPICS))

    def forward(self, ids: Tensor, mask: Tensor) -> Tensor:
        words = self.encoder(input_ids=ids, attention_mask=mask).last_hidden_state
        scores: Tensor = self.scores((words * mask.unsqueeze(2)).sum(1) / mask.sum(1, keepdim=True))
        return scores


parser = argparse.ArgumentParser()
parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2", help="a BERT on Hugging Face")
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--samples", type=int, default=500, help="sentences to learn from")
args = parser.parse_args()

topic_of: dict[str, int] = {}  # a sentence that occurs twice counts once, so that none is in both parts
for number, name in enumerate(TOPICS):
    for path in sorted(Path(sysconfig.get_paths()["stdlib"], name).rglob("[!_]*.py")):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.FunctionDef | ast.ClassDef) and (text := ast.get_docstring(node)):
                topic_of[" ".join(text.split("\n\n")[0].split())] = number

torch.manual_seed(0)
sentences, topics = list(topic_of), torch.tensor(list(topic_of.values()))
train, test = torch.randperm(len(sentences))[: args.samples + 500].tensor_split([args.samples])
tokenizer = AutoTokenizer.from_pretrained(args.model)
tokens = tokenizer(sentences, padding=True, truncation=True, max_length=24, return_tensors="pt")
data = TensorDataset(tokens["input_ids"], tokens["attention_mask"], topics)
model = Sorter(AutoModel.from_pretrained(args.model))
optimizer = torch.optim.AdamW((p for p in model.parameters() if p.requires_grad), lr=3e-4)
loader = DataLoader(TensorDataset(*data[train]), batch_size=8, shuffle=True)

model, optimizer, loader = paceline.wrap(model, optimizer, loader)
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 3e-4, args.epochs * len(loader))
for _ in range(args.epochs):
    for ids, mask, targets in loader:
        loss = F.cross_entropy(model(ids, mask), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        scheduler.step()

model.eval()
ids, mask, targets = data[test]
with torch.no_grad():
    predicted = model(ids, mask).argmax(1)
words = TfidfVectorizer().fit_transform(sentences).toarray()
linear = LogisticRegression(C=10, max_iter=1000).fit(words[train], topics[train])
print(f"logistic regression: {linear.score(words[test], topics[test]):.1%} accuracy")
print(f"the fine-tuned model: {(predicted == targets).float().mean():.1%}")
