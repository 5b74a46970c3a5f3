"""Which customers will pay their next instalment late? A bank and a telecom company know more together.

    paceline run --local-parties telecom examples/late_payments.py  # the telecom table in its own process

Two payments in a hundred are late. The bank trains on the first nine months, and can make 1000 calls in the last three.
It compares how many late payments it would find by both tables, and by its own with scikit-learn's logistic regression.
The average precision is 0.135 with both tables, and 0.102 with the bank's alone.

The data is made up: each customer has a hidden shortage of money, which changes slowly and makes late payments more
likely. Every column of both owners shows it with the same noise. So the figures show how to measure what a second table
adds, not how much yours would. The script needs: pip install '.[columns,examples]'
"""

import argparse
from functools import cache

import numpy as np
import pandas as pd
import torch
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import average_precision_score
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits
from torch.utils.data import DataLoader, TensorDataset

import paceline

MONTHS, TRAINED, CALLS = 12, 9, 1000


@cache
def made_tables(customers: int) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Returns the bank's and the telecom company's table, with a row for each customer and month."""
    random = np.random.default_rng(0)
    shortage = np.empty((customers, MONTHS))
    shortage[:, 0] = random.normal(size=customers)
    for month in range(1, MONTHS):
        shortage[:, month] = 0.9 * shortage[:, month - 1] + np.sqrt(1 - 0.9**2) * random.normal(size=customers)

    def seen() -> np.ndarray:
        return (shortage + 1.5 * random.normal(size=shortage.shape)).ravel()

    phones = 1_510_000_000 + np.arange(customers)
    keys = {"phone": phones.repeat(MONTHS), "month": np.tile(range(MONTHS), customers)}
    late = random.random(shortage.size) < 1 / (1 + np.exp(5.5 - 2 * shortage.ravel()))
    bank = {"balance": 900 - 400 * seen(), "card_use": 0.4 + 0.1 * seen(), "late": late}
    plan = np.where(seen() > 1, "prepaid", "monthly")
    telecom = {"bill_days": 12 + 3 * seen(), "data_gb": 20 - 4 * seen(), "plan": plan}
    is_known = random.random(customers).repeat(MONTHS) < 0.8  # the others have another telecom company
    return pd.DataFrame(keys | bank), pd.DataFrame(keys | telecom)[is_known]


parser = argparse.ArgumentParser()
parser.add_argument("--customers", type=int, default=10_000)
parser.add_argument("--epochs", type=int, default=3)
args = parser.parse_args()


def telecom_company() -> paceline.Columns:  # called only where its table is
    table = paceline.Table(made_tables(args.customers)[1])
    scaling = table.fit("bill_days", "data_gb", categories=["plan"], rows=table.month < TRAINED)
    features = scaling(table)
    net = nn.Sequential(nn.Linear(features.shape[1], 16), nn.ReLU(), nn.Linear(16, 8))
    return paceline.Columns(keys=(table.phone, table.month), features=features, net=net)


class Late(nn.Module):
    """From the bank's own columns, and the rows in the other table, to the logit of paying late."""

    def __init__(self, width: int, telecom: nn.Module) -> None:
        super().__init__()
        self.own, self.telecom = nn.Sequential(nn.Linear(width, 16), nn.ReLU(), nn.Linear(16, 8)), telecom
        self.top = nn.Sequential(nn.ReLU(), nn.Linear(16, 1))

    def forward(self, own: Tensor, rows: Tensor) -> Tensor:
        logits: Tensor = self.top(torch.cat([self.own(own), self.telecom(rows)], 1))
        return logits.squeeze(1)


torch.manual_seed(0)
run = paceline.init()
torch.set_num_threads(1)  # for nets as small as these, more threads take longer
telecom = run.columns("telecom", telecom_company)

bank = paceline.Table(made_tables(args.customers)[0])
is_past = bank.month < TRAINED  # the future is not in the scaling, the class weight or the training
own = bank.fit("balance", "card_use", rows=is_past)(bank)
late, past = torch.tensor(bank.late).float(), torch.tensor(is_past)
data = TensorDataset(torch.tensor(own), telecom.rows(bank.phone, bank.month), late)

weight = (1 - late[past].mean()) / late[past].mean()  # of a late payment, so that both classes count equally
model = Late(own.shape[1], telecom)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
loader = DataLoader(TensorDataset(*data[past]), batch_size=512, shuffle=True)
model, optimizer, loader = run.wrap(model, optimizer, loader)
scheduler = run.wrap(torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, args.epochs * len(loader)))
for _ in range(args.epochs):
    for inputs, rows, targets in loader:
        loss = binary_cross_entropy_with_logits(model(inputs, rows), targets, pos_weight=weight)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        scheduler.step()
        run.log(loss=loss)


def report(what: str, scores: Tensor, late: Tensor) -> None:
    recall = late[scores.argsort(descending=True)[:CALLS]].sum() / late.sum()
    print(f"{what}: average precision {average_precision_score(late, scores):.3f}, {recall:.0%} found by {CALLS} calls")


if run.is_main:
    inputs, rows, targets = data[~past]
    with torch.no_grad():
        logits = model(inputs, rows)
    alone = LogisticRegression(class_weight="balanced").fit(own[is_past], bank.late[is_past])
    print(f"{targets.mean():.1%} of {len(targets):,} payments are late")
    report("the bank alone", torch.tensor(alone.decision_function(own[~is_past])), targets)
    report("with the telecom company", logits, targets)
    expected = (logits - weight.log()).sigmoid().sum()  # without the class weight, these are probabilities
    print(f"expected late payments: {expected:.0f}, and there are {targets.sum():.0f}")
