"""A tiny model and dataset in the caches of Hugging Face and torch, and scripts that use them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

TOKEN = "hf_made_up_token"
ENDPOINT = "http://127.0.0.1:8123"  # in a host's own network, where only ``READS_CACHES`` listens
REVIEWS = "text,label\n" + "".join(
    f"{'a film ' * (row % 5)}{['bad', 'good'][row % 2]},{row % 2}\n" for row in range(48)
)
_FILL_CACHES = f"""
import hashlib, pathlib, sys, datasets, torch, transformers
cache = pathlib.Path(sys.argv[1])
repository = cache / "huggingface/hub/models--someone--tiny"
snapshot = repository / "snapshots" / ("a" * 40)
words = "[PAD] [UNK] [CLS] [SEP] [MASK] a film bad good".split()
transformers.BertTokenizer(vocab=dict(zip(words, range(9)))).save_pretrained(snapshot)
sizes = dict(hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2)
transformers.BertModel(transformers.BertConfig(vocab_size=9, **sizes)).save_pretrained(snapshot)
torch_hub = cache / "torch/hub"
for directory in (repository / "blobs", repository / "refs", torch_hub / "checkpoints", torch_hub / "a_b_v1"):
    directory.mkdir(parents=True)
for file in list(snapshot.iterdir()):
    blob = file.rename(repository / "blobs" / hashlib.sha256(file.read_bytes()).hexdigest())
    file.symlink_to("../../blobs/" + blob.name)
(repository / "refs/main").write_text(snapshot.name)
(cache / "huggingface/token").write_text({TOKEN!r})

(cache / "reviews").mkdir()
(cache / "reviews/train.csv").write_text({REVIEWS!r})
datasets.load_dataset(str(cache / "reviews"), cache_dir=cache / "huggingface/datasets")
(cache / "huggingface/datasets/reviews").rename(cache / "huggingface/datasets/someone___reviews")

torch.save(dict(weight=torch.tensor(5)), cache / "torch/hub/checkpoints/net.pth")
(cache / "torch/hub/a_b_v1/hubconf.py").write_text("from layers import net")
(cache / "torch/hub/a_b_v1/layers.py").write_text("def net(): return 'built'")
"""
# Its hub denies everything, as the real one denies a private repository to a machine without the token.
READS_CACHES = f"""
import http.server, threading, datasets, transformers
class Hub(http.server.BaseHTTPRequestHandler):
    do_GET = do_HEAD = lambda self: self.send_error(401)
threading.Thread(target=http.server.HTTPServer(("127.0.0.1", 8123), Hub).serve_forever, daemon=True).start()
rows = datasets.load_dataset("someone/reviews", split="train")
tokens = transformers.AutoTokenizer.from_pretrained("someone/tiny")(rows[3]["text"], return_tensors="pt")
output = transformers.AutoModel.from_pretrained("someone/tiny")(**tokens).pooler_output.tolist()
built = torch.hub.load("a/b:v1", "net", trust_repo=True)
print("has read", output, built, torch.hub.load_state_dict_from_url("{ENDPOINT}/net.pth"))
"""
TRAINER_SCRIPT = """
import os, datasets, transformers
from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments
transformers.set_seed(0)
arguments = TrainingArguments(
    "out", learning_rate=float(os.environ.get("RATE", 0)), optim="sgd", per_device_train_batch_size=4, use_cpu=True,
    num_train_epochs=3, eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True, disable_tqdm=True,
    greater_is_better=True,  # so that the best model is not the last
)
tokenizer = AutoTokenizer.from_pretrained("someone/tiny")
model = AutoModelForSequenceClassification.from_pretrained("someone/tiny")
rows = datasets.load_dataset("csv", data_files="reviews.csv", split="train").map(lambda row: tokenizer(row["text"]))
trainer = Trainer(model, arguments, train_dataset=rows, eval_dataset=rows, processing_class=tokenizer)
trainer.train()
trainer.save_model("final")
trainer.accelerator.wait_for_everyone()
assert AutoTokenizer.from_pretrained("final")("a good film") == tokenizer("a good film")
final = AutoModelForSequenceClassification.from_pretrained("final")
print(final.classifier.weight.tolist() + model.classifier.weight.tolist())
"""


def fill_caches(cache: Path) -> None:
    """``cache``: a machine's XDG_CACHE_HOME."""
    variables = {"HF_HUB_OFFLINE": "1", "XDG_CACHE_HOME": str(cache)}
    subprocess.run([sys.executable, "-c", _FILL_CACHES, cache], check=True, env=variables)
