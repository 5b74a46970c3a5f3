"""A script for torchrun with Hugging Face's Trainer, which clips the gradients and lowers the rate linearly."""

import sys

import problems
import recording
from transformers import Trainer, TrainingArguments


class RecordingTrainer(Trainer):
    def training_step(self, model, inputs, *others):
        step, num_steps = self.state.global_step, self.state.max_steps
        recording.record_batch(step * problems.EPOCHS // num_steps, step, args.process_index, inputs["input_ids"][:, 0])
        recording.wait_like_large_model(step, num_steps)
        return super().training_step(model, inputs, *others)


problem = problems.TextClassification(*map(int, sys.argv[1:]))
args = TrainingArguments(
    output_dir="out",
    use_cpu=True,
    per_device_train_batch_size=problems.BATCH_SIZE,
    num_train_epochs=problems.EPOCHS,
    learning_rate=problem.learning_rate,
    average_tokens_across_devices=False,  # or the Trainer multiplies this model's loss by the number of ranks
)
RecordingTrainer(problem.model, args, train_dataset=problem.dataset).train()
recording.record_weights(args.process_index, problem.model)
