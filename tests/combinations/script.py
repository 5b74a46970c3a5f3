"""Generates the training script of a row. Each worker writes its results to ``result-RANK.json``.

Each half of the model has a *marks* parameter, with one element for each process, epoch and sample. An element stays
zero until that process's gradient of that sample is applied. So the marks count samples with any optimizer and pace.
They are float64, which no codec rounds. A row is a sample, so that at overlap its fragment is the same after a restart.
"""

import re
from textwrap import dedent

from tests.combinations.dimensions import VALUES, count_workers, has_leases, list_faults
from tests.combinations.pairwise import Row

EPOCHS = 4
STEPS = 8  # in an epoch, so its last period of three steps is cut short
BATCH_SIZE = 4

_TEMPLATE = """
import hashlib, json, time
import torch
from torch import nn
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, DistributedSampler
import faults
$first_imports
$imports

$constants
FOLDS, ACCUMULATION, UNUSED_STEPS, MISSING_BATCHES, FAULTY_RANK = 1, 1, 0, 0, WORKERS - 1
MARK_WEIGHT = 1
$settings
MAX_EPOCHS = EPOCHS + 2
SAMPLES = ((STEPS + UNUSED_STEPS) * ACCUMULATION * WORKERS - MISSING_BATCHES) * BATCH_SIZE
WIDTH = 128  # a codec leaves smaller models alone
INPUTS = torch.randn(SAMPLES, WIDTH, generator=torch.Generator().manual_seed(0))

class Half(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(WIDTH, WIDTH)
        self.marks = nn.Parameter(torch.zeros(SAMPLES, MAX_EPOCHS, LIVES * RANKS, dtype=torch.float64))

class Model(nn.ModuleList):
    def forward(self, batch, process=0, epoch=0):
        hidden = nn.functional.dropout(self[0].layer($inputs).tanh(), 0.1, self.training)
        loss = nn.functional.mse_loss(self[1].layer(hidden), INPUTS[batch])
        marks = sum((half.marks - half.marks.detach())[batch, epoch, process].mean() for half in self)
        return loss + MARK_WEIGHT * marks

def digest(*tensors):
    return hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)).hexdigest()[:12]

def reach(rank, *moment):
    if moment == (FOLDS - 1, $moment):
        if rank == FAULTY_RANK:
            faults.inject_once(0, $fault)
        elif HAS_LEASES:
            faults.wait_until_injected(0)
    elif LIVES > 2 and faults.is_over(0) and is_after_first_fault(*moment):
        if rank == FAULTY_RANK:
            faults.inject_once(1, $second_fault)
        elif HAS_LEASES and moment[1] == EPOCHS - 1:
            faults.wait_until_injected(1)

def is_after_first_fault(fold, epoch, step):
    first_epoch, first_step = $moment
    first = FOLDS - 1, first_epoch, SAMPLES if first_step == "evaluation" else first_step
    return step != "evaluation" and (fold, epoch, step) > first

def evaluate(model, validation, rank, fold, epoch):
    model.eval()
    totals = torch.zeros(3, dtype=torch.float64)
    with torch.no_grad():
        # The score is read from the weights, and rises in each epoch but the last.
        score = model[0].marks.count_nonzero((0, 2))[: EPOCHS - 1].count_nonzero().item()
        for batch in validation:
            totals += len(batch) * torch.tensor([1, score, model(batch).item()])
            reach(rank, fold, epoch, "evaluation")
    $sum
    model.train()
    count, score, loss = totals.tolist()
    return dict(missing=SAMPLES - count, score=score / max(count, 1), loss=loss)

def train(rank, fold):
    torch.manual_seed(fold)
    forward = model = Model([Half(), Half()])
    $base
    optimizers = [$optimizers]
    schedulers = [$schedulers]
    samples = range(SAMPLES)
    loader = DataLoader(samples, BATCH_SIZE, $loader_options $sampler)
    validation = DataLoader(samples, 16)
    $wrap
    evaluations, num_steps, num_pending = [], 0, 0
    $setup
    $loop
    $after_training
    return dict(
        weights=digest(*(tensor for half in model for tensor in (*half.layer.parameters(), half.marks.sum(2)))),
        weight_sums=torch.cat([half.layer.weight.detach().sum(1) for half in model])[::8].tolist(),
        counts=[["".join(map(str, row)) for row in half.marks.count_nonzero(2).T.tolist()] for half in model],
        num_steps=num_steps,
        schedulers=[scheduler.last_epoch for scheduler in schedulers],
        rates=[optimizer.param_groups[0]["lr"] / optimizer.defaults["lr"] for optimizer in optimizers],
        evaluations=evaluations,
        $result
    )

def main(rank):
    $in_main
    results = []
    for fold in range(FOLDS):
        result = train(rank, fold)
        results.append(result)
    with open(f"result-{rank}.json", "w") as file:
        json.dump(results, file)

if __name__ == "__main__":
    $start
"""
# The code of the places for which no value of the row has any.
_DEFAULTS = {
    "optimizers": "Adam(model.parameters())",
    "inputs": "INPUTS[batch]",
    "sampler": "shuffle=True",
    "epochs": "EPOCHS",
    "second_fault": "None",
    "loop": """
        for epoch in range($epochs):
            $before_epoch
            for index, batch in enumerate(loader):
                position = epoch, index // ACCUMULATION
                $train_on_batch
            $after_batches
            $before_evaluation
            evaluations.append(evaluate(model, validation, rank, fold, epoch))
            $after_epoch""",
    "train_on_batch": """
        $before_batch
        forward(batch, LIVES * rank + faults.NUM_EARLIER, epoch).backward()
        num_pending += 1
        if num_pending == ACCUMULATION:
            reach(rank, fold, *position)
            $step
        $after_batch""",
    "step": """
        $before_step
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        $after_optimizers
        num_steps += 1
        num_pending = 0
        $after_step""",
}


def generate_script(row: Row) -> str:
    constants = {"EPOCHS": EPOCHS, "STEPS": STEPS, "BATCH_SIZE": BATCH_SIZE, "WORKERS": count_workers(row)}
    constants["HAS_LEASES"] = has_leases(row)
    constants["RANKS"] = count_workers(row) + ("scale_up" in row)
    constants["LIVES"] = len(list_faults(row)) + 1  # the most processes that a rank has
    defaults = _DEFAULTS | {"constants": "\n".join(f"{name} = {value}" for name, value in constants.items())}

    def fill(match: re.Match[str]) -> str:
        indentation, place = match.groups()
        parts = [value[place] for name, value in VALUES.items() if name in row and place in value]
        code = "\n".join(dedent(part).strip() for part in parts or [defaults.get(place, "")])
        return "\n".join(indentation + line for line in code.splitlines())

    script = _TEMPLATE
    while "$" in script:
        script = re.sub(r"( *)\$(\w+)", fill, script)
    return script
