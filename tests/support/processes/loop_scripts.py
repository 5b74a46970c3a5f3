"""Training loops of many shapes. Worker 0 stops or dies before step N if the file ``N.fault`` says so."""

SETUP = """
import itertools, os, signal
import torch
from torch.utils.data import DataLoader, TensorDataset
import paceline
from paceline.core.process import process_context
from paceline.protocol import messages

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
data = torch.randn(96, 2)
run = paceline.init()
model, optimizer = run.wrap(model, optimizer)
if "long" in (source := open(__file__).read().rpartition("scheduler.step()")[2]) or "short" in source:
    loaders = (DataLoader(TensorDataset(rows), 4, shuffle=True) for rows in data.split([24, 56, 16]))
    short, long, tests = run.wrap(*loaders)
history = []

def loss_of(x):
    return (model(x) - x.sum(1, keepdim=True)).square().mean()

def forever(loader):
    while True:
        yield from loader

def evaluate():
    model.eval()
    with torch.no_grad():
        history.append(run.sum(sum(len(x) for (x,) in tests)))
    model.train()

def step():
    fault = f"{run.step + 1}.fault"
    if run.rank == 0 and os.path.exists(fault):
        kind = open(fault).read()
        os.unlink(fault)
        if kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        process_context.current_context.channel.send(messages.Interrupt(1))
        while not process_context.current_context.run_state.is_interrupted:
            os.sched_yield()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
"""
RESULT = "print(run.step, history, scheduler.last_epoch, '|', model[0].weight.tolist())"
LOOPS = {
    "reading ahead after backward": """
batches, iteration = forever(long), 0
(x,) = next(batches)
while iteration < 20:
    optimizer.param_groups[0]["momentum"] = iteration / 40
    if iteration % 8 == 0:
        evaluate()
    loss_of(x).backward()
    (x,) = next(batches)
    step()
    iteration += 1
""",
    "reading ahead before backward": """
batches = forever(long)
(x,) = next(batches)
for iteration in range(20):
    loss = loss_of(x)
    (x,) = next(batches)
    loss.backward()
    step()
    history.append(iteration)
""",
    "reading ahead with accumulation": """
batches, iteration = forever(long), 0
(x,) = next(batches)
while True:
    for _ in range(2):
        loss = loss_of(x)
        (x,) = next(batches)
        loss.backward()
    step()
    iteration += 1
    history.append(iteration)
    if iteration == 20:
        break
""",
    "two iterators that are made again": """
first, second = iter(short), iter(long)
for epoch in range(4):
    for index in range(5):
        try:
            (x,) = next(first)
        except StopIteration:
            first = iter(short)
            (x,) = next(first)
        try:
            (y,) = next(second)
        except StopIteration:
            second = iter(long)
            (y,) = next(second)
        loss_of(torch.cat([x, y]) + torch.rand(1)).backward()
        step()
        history.append(index)
    evaluate()
""",
    "two new iterators in each epoch": """
for epoch in range(4):
    iterators = {loader: iter(loader) for loader in (short, long)}
    for index in range(5):
        loss = 0
        for loader in (short, long):
            try:
                (x,) = next(iterators[loader])
            except StopIteration:
                iterators[loader] = iter(loader)
                (x,) = next(iterators[loader])
            loss = loss + loss_of(x)
        loss.backward()
        step()
    evaluate()
""",
    "zip with the short loader first": """
for epoch in range(3):
    for index, ((x,), (y,)) in enumerate(zip(forever(short), long)):
        loss_of(torch.cat([x, y])).backward()
        step()
        history.append(index)
    evaluate()
""",
    "zip that the short loader ends": """
for epoch in range(7):
    for (x,), (y,) in zip(long, short):
        loss_of(torch.cat([x, y])).backward()
        step()
        history.append(epoch)
    evaluate()
""",
    "next within a for loop": """
labeled = forever(short)
for epoch in range(3):
    for (x,) in long:
        loss_of(torch.cat([x, next(labeled)[0]])).backward()
        step()
        history.append(epoch)
    evaluate()
""",
    "one loader with accumulation": """
batches = forever(long)
for iteration in range(20):
    for _ in range(2):
        loss_of(next(batches)[0]).backward()
    step()
    history.append(iteration)
""",
    "one loader in epochs of the script": """
batches = forever(short)
for epoch in range(4):
    for index in range(5):
        loss_of(next(batches)[0]).backward()
        step()
        history.append(index)
    evaluate()
""",
    "a new model and optimizer for each fold": """
for fold, rate in enumerate(0.01 * n for n in (1, 2, 3)):
    model = torch.nn.Sequential(torch.nn.Linear(2, 1))
    model, optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=rate))
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loader = run.wrap(DataLoader(short.dataset, 4))
    for epoch in range(3):
        for (x,) in loader:
            loss_of(x).backward()
            step()
    history.append(fold)
""",
    "early stopping by the worker's own evaluation": """
best, patience = float("inf"), 0
for epoch in range(9):
    for (x,) in short:
        loss_of(x).backward()
        step()
    score = model(torch.eye(2)).sub(1).square().sum().item()
    best, patience = min(best, score), 0 if score < best else patience + 1
    if patience == 2 and epoch < 4:
        break
""",
    "a pass without steps, and a mean over the batches": """
for epoch in range(7):
    for index, (x,) in enumerate(short):
        loss_of(x).backward()
        step()
    history.append(epoch / index)
    for (x,) in short:
        loss_of(x)
""",
    "an evaluation on the training loader": """
for epoch in range(7):
    for (x,) in short:
        loss_of(x).backward()
        step()
    model.eval()
    with torch.no_grad():
        history.append(run.sum(sum(len(x) for (x,) in short)))
    model.train()
""",
    "two iterators for the length of the shorter": """
for epoch in range(7):
    length = min(len(short), len(long))
    first, second = iter(short), iter(long)
    for _ in range(length):
        loss = loss_of(next(first)[0])
        (loss + loss_of(next(second)[0])).backward()
        step()
    history.append(length)
""",
    "two steps on each batch": """
for epoch in range(4):
    for (x,) in short:
        for _ in range(2):
            loss_of(x).backward()
            step()
""",
    "an iterator that begins anew at its end": """
class Batches:
    index = 0
    __iter__ = lambda self: self
    __len__ = lambda self: 6
    def __next__(self):
        self.index = (self.index + 1) % 7
        if not self.index:
            raise StopIteration
        return short.dataset.tensors[0].split(4)[self.index - 1]
batches = run.wrap(Batches())
for epoch in range(7):
    for x in batches:
        loss_of(x).backward()
        step()
""",
    "an evaluation and a scheduler within the epoch": """
scheduler = type('NoScheduler', (), {'step': int, 'last_epoch': 0})
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.9, threshold=0.1)
for epoch in range(3):
    for index, (x,) in enumerate(long):
        loss_of(x).backward()
        step()
        if index % 2 == 1:
            model.eval()
            with torch.no_grad():
                plateau.step(run.mean(sum(model[0](x).square().sum().item() for (x,) in tests)))
            model.train()
""",
    "no loader": """
x, level = torch.randn(4, 2), torch.zeros(1)
for epoch in range(4):
    for index in range(5):
        optimizer.param_groups[0]["momentum"] = index / 10
        level = 0.9 * level + x.mean()
        loss = loss_of(x + level)
        x = torch.randn(4, 2)
        loss.backward()
        step()
    history.append(run.sum(epoch))
""",
}
# Has no loader, and resumes by ``run.step``. Stops in step 12 if the file "stop" exists.
LOOP_FROM_RUN_STEP = """
import os, torch, paceline
from paceline.core.process import process_context
from paceline.protocol import messages

run = paceline.init()
model = torch.nn.ParameterList([torch.zeros(40_000) for _ in range({optimizers})])
optimizers = [torch.optim.SGD([weight], 0.01, momentum=0.9) for weight in model]
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.9)
model, scheduler, *optimizers = run.wrap(model, scheduler, *optimizers)
for step in range(run.step, 20):
    model.zero_grad()
    sum((weight - step - run.rank).square().sum() for weight in model).backward()
    if (step, run.rank) == (11, 0) and os.path.exists("stop"):
        os.unlink("stop")
        process_context.current_context.channel.send(messages.Interrupt(1))
        while not process_context.current_context.run_state.is_interrupted:
            os.sched_yield()
    for optimizer in optimizers:
        optimizer.step()
    scheduler.step()
print(run.step, [weight[0].item() for weight in model], scheduler.last_epoch)
"""
