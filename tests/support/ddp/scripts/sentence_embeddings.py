"""The trainer of sentence-transformers, with its batch sampler, an evaluator and checkpoints: about 32 steps."""

import os

import datasets
import faults
import results
import tiny_data
import torch
import transformers
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer import evaluation, losses

faults.watch_backward()
torch.set_default_dtype(torch.float64)
transformers.set_seed(0)
directory = f"tiny-{os.environ.get('RANK', '0')}"
if not os.path.exists(directory):
    transformers.BertModel(transformers.BertConfig(**tiny_data.transformer_sizes())).save_pretrained(directory)
    tiny_data.transformers_tokenizer().save_pretrained(directory)
model = SentenceTransformer(directory)
anchors = tiny_data.sentences(64 * int(os.environ.get("WORLD_SIZE", "1")), seed=0)
pairs = datasets.Dataset.from_dict({"anchor": anchors, "positive": [text[3:] for text in anchors]})
arguments = SentenceTransformerTrainingArguments(
    "out",
    use_cpu=True,
    learning_rate=0.01,
    num_train_epochs=4,
    batch_sampler="no_duplicates",
    eval_strategy="steps",
    logging_steps=10,
    save_steps=10,
    save_total_limit=2,
    ddp_find_unused_parameters=True,
)
evaluator = evaluation.TripletEvaluator(*(tiny_data.sentences(16, seed) for seed in (1, 2, 3)))
loss = losses.MultipleNegativesRankingLoss(model)
trainer = SentenceTransformerTrainer(model, arguments, train_dataset=pairs, loss=loss, evaluator=evaluator)
output = trainer.train()
results.write(model, counters={"step": output.global_step}, loss=output.training_loss)
