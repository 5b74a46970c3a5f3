"""No file of a run has a secret that the script only holds, and a restarted script has it in the same places."""

from __future__ import annotations

import hashlib
import os
import re
import signal
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.processes import pause_points
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

SECRET = "planted1234"
NUMBER = 0x1234_5678_9ABC_DEF1
HOLDERS = f"""
import argparse, collections, copy, dataclasses, functools, os, pathlib, signal
import torch
from standing import stand

def secret(place):
    return pathlib.Path("token.txt").read_text() + "_secret_of_" + place

@dataclasses.dataclass
class Client:
    token: str
    calls: int = 0
    def send(self): ...

class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.token, self.texts = secret("dataset"), [secret(f"row{{index}}") for index in range(3000)]
    def __len__(self):
        return 16
    def __getitem__(self, index):
        return torch.full((4,), index / 16)

def close_over(token):
    return lambda: token

TOKEN, BYTES, PATH = secret("attribute"), secret("bytes").encode(), pathlib.Path(secret("path"))
client, frozen, rows, locked = Client(secret("changed")), Client(secret("dataclass")), Rows(), Client({NUMBER})
closure, bound = close_over(secret("closure")), functools.partial(print, secret("partial"))
arguments, layer = argparse.Namespace(token=secret("namespace")), torch.nn.Linear(1, 1)
layer.token = secret("layer")
a_list, a_set, a_tuple = [secret("list")], {{secret("set")}}, (secret("tuple"),)
a_dict, long_dict = {{"old": 0, "token": secret("dict")}}, dict.fromkeys(range(600), secret("long"))
usage, new = collections.Counter(), []

def after_step(*tokens):
    global a_tuple, frozen, method
    client.calls += 1
    step = client.calls
    usage[TOKEN] += 1
    a_list.append(step), a_set.add(step), a_dict.pop("old", None), long_dict.pop(step)
    a_tuple, frozen, method = (*a_tuple, step), dataclasses.replace(frozen, calls=step), client.send
    if step == 3:
        new.extend([copy.deepcopy(layer), (rows, closure, client, locked), {{BYTES}}, {{"path": PATH}}, tokens])
        new.extend([copy.copy(arguments), closure(), bound.args[0], rows.token, os.environ["MY_TOKEN"]])
    if step == 6 and not os.access("killed", os.F_OK):
        os.symlink(".", "killed")
        os.kill(os.getpid(), signal.SIGKILL)
    if step == 9:
        stand(9)

def finish():
    assert all(kept is old for kept, old in zip(new[1], (rows, closure, client, locked)))
    values = client, frozen, usage, a_list, sorted(map(str, a_set)), a_tuple, a_dict, long_dict, new[0].token, new[2:]
    pathlib.Path("result").write_text(repr(values))
"""
LOOP = """
import torch, holders
TOKEN = holders.secret("global")

def main():
    token, model = holders.secret("local"), torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = torch.utils.data.DataLoader(holders.rows, 4)
    {}
    for epoch in range(4):
        for batch in loader:
            model(batch).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            holders.after_step(TOKEN, token)
    holders.finish()

main()
"""
LIGHTNING = """
import torch, lightning, holders

class Net(lightning.LightningModule):
    def __init__(self, token):
        super().__init__()
        self.token, self.layer = token, torch.nn.Linear(4, 1)
    def training_step(self, batch, index):
        return self.layer(batch).sum()
    def on_train_batch_end(self, *_):
        holders.after_step(self.token)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

trainer = lightning.Trainer(max_epochs=4, enable_progress_bar=False, logger=False, enable_checkpointing=False)
trainer.fit(Net(holders.secret("lightning")), torch.utils.data.DataLoader(holders.rows, 4))
holders.finish()
"""
SCRIPTS = {
    "plain": LOOP.format(""),
    "wrap": LOOP.format("import paceline; model, optimizer, loader = paceline.init().wrap(model, optimizer, loader)"),
    "lightning": LIGHTNING,
}


def assert_no_secret_is_stored(runner: Runner) -> None:
    hashes = [hashlib.sha256(text.encode()).hexdigest()[:16].encode() for text in (SECRET, HOLDERS)]
    pattern = b"|".join((SECRET.encode() + rb"\w*", re.escape(NUMBER.to_bytes(8)), *hashes))
    found = {}
    for path in (Path(parent, name) for parent, _, names in os.walk(runner.cwd / "runs") for name in names):
        with suppress(FileNotFoundError):  # the launcher may be replacing a checkpoint
            found[path] = set(re.findall(pattern, path.read_bytes())) if path.is_file() else set()
    assert found
    assert {path: secrets for path, secrets in found.items() if secrets} == {}


@pytest.mark.parametrize("kind", SCRIPTS)
def test_secrets_are_restored_but_not_stored(kind: str, runner: Runner) -> None:
    if kind == "lightning" and not find_spec("lightning"):
        pytest.skip("lightning is not installed")
    runner.write("holders.py", HOLDERS)
    runner.write("token.txt", SECRET)
    token = f"{SECRET}_of_environment"
    pause_points.prepare(runner, [9])
    running = runner.start_run(SCRIPTS[kind], "--workers", "1", "--checkpoint-every", "4", MY_TOKEN=token)
    with pause_points.paused_at(runner, running, 9) as events:
        assert_no_secret_is_stored(runner)
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    stopped = running.end()
    assert_no_secret_is_stored(runner)
    resumed = runner.start("-m", "paceline", "resume", str(stopped.directory), MY_TOKEN=token).end()
    assert resumed.code == 0, resumed.err
    assert "warning:" not in resumed.out + resumed.err
    assert_no_secret_is_stored(runner)
    result = (runner.cwd / "result").read_text()
    places = ["lightning"] if kind == "lightning" else ["global", "local"]
    undisturbed = f"from holders import *\nfor _ in range(16): after_step(*map(secret, {places}))\nfinish()"
    assert runner.python("-c", undisturbed, MY_TOKEN=token).code == 0
    assert result == (runner.cwd / "result").read_text()
