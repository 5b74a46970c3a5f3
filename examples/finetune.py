"""Fine-tuning: a pretrained language model learns to write like a text of yours.

    pip install '.[finetune]'
    paceline run --workers 2 examples/finetune.py --text notes.txt        # alone: python examples/finetune.py

The model's own weights stay as they are. A small adapter (LoRA) is trained beside them, and saved in the directory
`adapter`. Only the adapter's gradients travel between workers: 1.8 MB a step, where all weights would take 540 MB.
--all-weights trains those instead, to compare. The held-out loss falls from 2.716 to 2.515 with the adapter, and to
2.573 with all weights; the learning rates are not tuned. With --codec int4 a step sends 0.26 MB. Frozen weights are
sent only if they differ between workers. Each worker needs 1.2 GB.

Two workers end with the weights of one process also with accumulation, gradient checkpointing, clipping, tied weights,
target_modules="all-linear", DoRA and modules_to_save.

Without --text the model learns from Python's language reference, which comes with Python (PSF licence). The model is
SmolLM2 of 135 million parameters (Apache 2.0); --model takes another one by its name on Hugging Face, or a directory.
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset
from transformers import AutoModelForCausalLM, AutoTokenizer

import paceline

parser = argparse.ArgumentParser()
parser.add_argument("--text", type=Path, help="a text file to learn from")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M", help="a language model on Hugging Face")
parser.add_argument("--samples", type=int, default=120, help="pieces of text to use, a tenth of them to test on")
parser.add_argument("--epochs", type=int, default=1)
parser.add_argument("--batch", type=int, default=2, help="pieces that a worker reads before each step")
parser.add_argument("--length", type=int, default=128, help="tokens of a piece, of about 4 letters each")
parser.add_argument("--all-weights", action="store_true", help="train the whole model, without an adapter")
parser.add_argument("--save", type=Path, default="adapter", help="directory for what was trained")
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(args.model)
text = args.text.read_text(encoding="utf-8") if args.text else "\n\n".join(topics.values())
tokens = tokenizer(text, return_tensors="pt", verbose=False)["input_ids"][0]
pieces = tokens[: len(tokens) // args.length * args.length].view(-1, args.length)
if len(pieces) < 2:
    parser.error(f"the text is too short: it has {len(tokens)} tokens, and two pieces need {2 * args.length}")
torch.manual_seed(0)
pieces = pieces[torch.randperm(len(pieces))[: args.samples]]
held_out, train = pieces.tensor_split([-(-len(pieces) // 10)])  # a tenth to test on

model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
if not args.all_weights:
    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16))
trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
optimizer = torch.optim.AdamW(trained, lr=1e-5 if args.all_weights else 1e-3)

train_loader = DataLoader(TensorDataset(train), batch_size=args.batch, shuffle=True)
held_out_loader = DataLoader(TensorDataset(held_out), batch_size=4)
model, optimizer, train_loader = paceline.wrap(model, optimizer, train_loader)


def loss_of(ids: Tensor) -> Tensor:
    loss: Tensor = model(input_ids=ids, labels=ids).loss
    return loss


def held_out_loss() -> float:
    model.eval()
    with torch.no_grad():
        losses = [loss_of(ids).item() * len(ids) for (ids,) in held_out_loader]
    model.train()
    return sum(losses) / len(held_out)


before = held_out_loss()
for _ in range(args.epochs):
    for (ids,) in train_loader:
        loss = loss_of(ids)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
after = held_out_loss()

model.save_pretrained(args.save)
tokenizer.save_pretrained(args.save)
print(f"loss on text that was held out: {before:.3f} before, {after:.3f} after")
print(f"saved in {args.save}")
