"""Scripts that choose their device, as their users write them. Each rank writes its result to result-RANK.json."""

_START = """
import json, os, sys, torch

torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
data = torch.randn(64, 4)
loader = torch.utils.data.DataLoader(data, batch_size=8)
devices = set()
score = None

def compute_loss(x):
    devices.add(x.device.type)
    return (net(x) - x[:, :1]).square().mean()
"""
_END = """
weights = [value for p in net.parameters() for value in p.flatten().tolist()]
with open(f"result-{os.environ.get('RANK', 0)}.json", "w") as file:
    json.dump({"devices": sorted(devices), "weights": weights, "score": score}, file)
"""
_BODIES = {
    "accelerate": """
from accelerate import Accelerator, PartialState

assert PartialState().num_processes == int(os.environ.get("WORLD_SIZE", 1))
accelerator = Accelerator()
net, optimizer, loader = accelerator.prepare(net, torch.optim.AdamW(net.parameters(), 0.01), loader)
for x in loader:
    optimizer.zero_grad()
    accelerator.backward(loss := compute_loss(x))
    accelerator.clip_grad_norm_(net.parameters(), 0.5)
    optimizer.step()
score = Accelerator().gather(loss.detach()).mean().item()
""",
    "lightning": """
import lightning

class Task(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net

    def training_step(self, x):
        return compute_loss(x)

    def validation_step(self, x):
        self.log("score", compute_loss(x), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)

trainer = lightning.Trainer(max_epochs=1, gradient_clip_val=0.5, **eval(f"dict({','.join(sys.argv[1:])})"))
trainer.fit(Task(), loader, loader)
score = trainer.validate(dataloaders=loader, ckpt_path="best", verbose=False)[0]["score"]
""",
    "fabric": """
from lightning.fabric import Fabric

fabric = Fabric()
fabric.launch()
net, optimizer = fabric.setup(net, torch.optim.AdamW(net.parameters(), 0.01))
for x in fabric.setup_dataloaders(loader):
    optimizer.zero_grad()
    fabric.backward(loss := compute_loss(x))
    optimizer.step()
score = fabric.all_reduce(loss.detach()).item()
""",
    "trainer": """
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net

    def forward(self, x, return_loss=True):
        return {"loss": compute_loss(x)}

rows = [{"x": x} for x in data]
arguments = TrainingArguments("out", num_train_epochs=1, learning_rate=0.01, report_to="none")
trainer = Trainer(Model(), arguments, train_dataset=rows, eval_dataset=rows)
trainer.train()
score = trainer.evaluate()["eval_loss"]
""",
}
LIBRARY_SCRIPTS = {name: _START + body + _END for name, body in _BODIES.items()}
