"""wrapped.py EPOCHS [LOADER_PROCESSES]. With 0 epochs, it trains until worker 0 finds the file finish.flag."""

import itertools
import sys
from pathlib import Path

import net
import torch
from torch.utils.data import DataLoader

import paceline

if __name__ == "__main__":
    epochs, num_loaders, *_ = map(int, [*sys.argv[1:], "0"])
    model = net.build()
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
    loader = DataLoader(net.load_data(), 16, shuffle=True, num_workers=num_loaders, persistent_workers=num_loaders > 0)
    run = paceline.init()
    model, optimizer, loader = run.wrap(model, optimizer, loader)
    for epoch in range(epochs) if epochs else itertools.count():
        for inputs, targets in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
            if epoch >= 2:
                net.slow_down_while_held()
        if (epoch, run.rank) == (1, 1):
            net.die_once()
        print(f"epoch {epoch} done")
        if not epochs and run.sum(int(run.rank == 0 and net.is_set("finish"))):
            break
    net.report(model)
    Path("results").mkdir(exist_ok=True)
    Path("results", f"rank-{run.rank}.txt").write_text(sys.platform)
