"""Saves a model, a table, its scaling and an optimizer whole, and prints the model's output."""

import pandas as pd
import torch

import paceline

torch.manual_seed(7)
table = paceline.Table(pd.DataFrame({"key": ["a", "b", "c"], "size": [1.0, 2.0, 4.0], "kind": ["x", "y", "x"]}))
scaling = table.fit("size", categories=["kind"])
columns = paceline.init().columns(
    "office", lambda: paceline.Columns(keys=table.key, features=scaling(table), net=torch.nn.Linear(3, 2))
)
model = torch.nn.Sequential(columns, torch.nn.Linear(2, 1))
optimizer = paceline.RowAdagrad(model.parameters(), lr=0.5)
print(model(columns.rows(["c", "a"])).flatten().tolist(), scaling(table).tolist())
torch.save({"model": model, "table": table, "scaling": scaling, "optimizer": optimizer, "pace": paceline.Local(4)}, "whole.pt")
