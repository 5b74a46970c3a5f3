"""ms-swift fine-tunes a small Llama with LoRA, with evaluations and checkpoints: 32 steps, 8 an epoch."""

import json
import os
from pathlib import Path

RANK, NUM_RANKS = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
inputs = Path(f"inputs-{RANK}")
os.environ.update(USE_HF="1", HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
os.environ.update(HF_HOME=str(inputs / "cache"), MODELSCOPE_CACHE=str(inputs / "cache"))

import faults  # noqa: E402
import results  # noqa: E402
import swift  # noqa: E402
import tiny_data  # noqa: E402
import transformers  # noqa: E402
from safetensors.torch import load_file  # noqa: E402

if not (inputs / "val.jsonl").exists():
    transformers.set_seed(0)
    config = transformers.LlamaConfig(**tiny_data.transformer_sizes(), eos_token_id=2)
    transformers.LlamaForCausalLM(config).save_pretrained(inputs / "llama")
    tiny_data.transformers_tokenizer().save_pretrained(inputs / "llama")
    for split, count in (("train", 32 * NUM_RANKS), ("val", 8)):
        chats = ([{"role": "assistant", "content": text}] for text in tiny_data.sentences(count, seed=count))
        (inputs / f"{split}.jsonl").write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))

faults.watch_backward()
arguments = swift.SftArguments(
    model=str(inputs / "llama"),
    model_type="llama",
    template="default",
    use_chat_template=False,
    torch_dtype="float32",
    dataset=[str(inputs / "train.jsonl")],
    val_dataset=[str(inputs / "val.jsonl")],
    output_dir="trained",
    add_version=False,
    report_to=["none"],
    check_model=False,
    use_cpu=True,
    ddp_backend="gloo" if NUM_RANKS > 1 else None,
    dataloader_num_workers=0,
    learning_rate=0.01,
    num_train_epochs=4,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=1,
    eval_steps=10,
    save_steps=10,
)
summary = swift.sft_main(arguments)
files = sorted(Path("trained").rglob("*.safetensors")) if RANK == 0 else ()
losses = [{key: row[key] for key in row if key.endswith(("loss", "acc"))} for row in summary["log_history"]]
results.write(
    counters={"step": summary["global_step"]}, saved={str(path): load_file(path) for path in files}, log=losses
)
