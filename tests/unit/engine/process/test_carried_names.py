"""Which of a script's names are carried from batch to batch, and decide something: only these are worth a message."""

from __future__ import annotations

import ast
from textwrap import indent

import pytest

from paceline.engine.process.carried_names import find

LOOP = """
for epoch in range(9):
    seen = 0
    for x in loader:
{}
        loss = model(x).mean()
        loss.backward()
        optimizer.step()
{}
"""


def carried(source: str, *, is_called_in_loop: bool = False) -> tuple[str, ...]:
    line = source.split("for x in loader")[0].count("\n") + 1
    return find(ast.parse(source), line, is_called_in_loop=is_called_in_loop).names


@pytest.mark.parametrize(
    ("in_batch", "after_epoch", "names"),
    [
        ("rate = 1 / (1 + step)\nstep += 1\nfor group in groups:\n    group['lr'] = rate", "", ("step",)),
        ("step += 1\nif step % 500 == 0:\n    evaluate()", "", ("step",)),
        ("if steady == 9:\n    scale, steady = 2 * scale, 0\nsteady += 1\nx = x * scale", "", ("scale", "steady")),
        ("", "if loss < best:\n    best, bad = loss, 0\nelse:\n    bad += 1\nif bad > 3:\n    break", ("bad", "best")),
        ("", "best = max(best, score())\nsave(model, best)", ("best",)),
        # What is only shown, begins anew in each epoch or is computed from nothing before matters to nobody.
        ("step += 1\nif step % 100 == 0:\n    print(step)", "", ()),
        ("smooth = 0.9 * smooth + 0.1 * x.sum()\nbar.set_postfix(loss=smooth)", "", ()),
        ("running += 1\nif running == 100:\n    print(f'{running}')\n    running = 0", "", ()),
        ("seen += len(x)", "if seen < 9:\n    break", ()),
        ("if x.any():\n    rate = 1\nelse:\n    rate = 2\ngroup['lr'] = rate", "", ()),
    ],
)
def test_what_decides_and_is_carried_is_found(in_batch: str, after_epoch: str, names: tuple[str, ...]) -> None:
    source = LOOP.format(indent(in_batch or "pass", " " * 8), indent(after_epoch or "pass", " " * 4))
    assert carried(source) == names


def test_a_function_that_a_loop_calls_carries_attributes_and_variables_of_the_module() -> None:
    source = """
def train(self):
    global step
    count = self.correct = 0
    for x in loader:
        count, step, self.steps, self.correct = count + 1, step + 1, self.steps + 1, self.correct + 1
        learn(x, count, step, self.steps, self.correct)
"""
    assert carried(source, is_called_in_loop=True) == ("self.steps", "step")
    assert carried(source) == ("count", "self.correct", "self.steps", "step")
