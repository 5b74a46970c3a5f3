"""A tiny BERT trained with the Trainer: 5 epochs of 12 steps, of which early stopping leaves 40 steps."""

import os

import faults
import results
import torch
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    EarlyStoppingCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)
from transformers.trainer_utils import get_last_checkpoint


class FaultCallback(TrainerCallback):
    def on_train_begin(self, args, state, control, **kwargs):
        faults.point("start", state.global_step)

    def on_step_begin(self, args, state, control, model, **kwargs):
        faults.point_in_backward(model.get_input_embeddings().weight, state.global_step)

    def on_pre_optimizer_step(self, args, state, control, **kwargs):
        faults.point("before_step", state.global_step)

    def on_optimizer_step(self, args, state, control, **kwargs):
        faults.point("after_step", state.global_step + 1)

    def on_prediction_step(self, args, state, control, **kwargs):
        faults.point("evaluation", state.global_step)


class FaultTrainer(Trainer):
    def save_model(self, *args, **kwargs):
        super().save_model(*args, **kwargs)
        faults.point("save", self.state.global_step)  # the checkpoint has weights, but no optimizer or state yet


def compute_metrics(prediction):
    return {"accuracy": float((prediction.predictions.argmax(1) == prediction.label_ids).mean())}


def main():
    torch.set_default_dtype(torch.float64)
    set_seed(0)
    tokens = torch.randint(1, 12, (222, 6))
    rows = [{"input_ids": row, "labels": int(row[0] > 5)} for row in tokens]
    sizes = {"hidden_size": 8, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = BertForSequenceClassification(BertConfig(vocab_size=12, max_position_embeddings=6, **sizes))
    args = TrainingArguments(
        output_dir="out",
        use_cpu=True,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        num_train_epochs=5,
        learning_rate=0.02,
        adam_epsilon=1e-6,  # the gradient of the keys' bias is rounding errors, which a smaller one would enlarge
        warmup_steps=4,
        logging_steps=3,
        eval_strategy="steps",
        eval_steps=8,
        save_steps=8,
        save_total_limit=2,
        load_best_model_at_end=True,
        metric_for_best_model="accuracy",
        report_to=[],
    )
    trainer = FaultTrainer(
        model,
        args,
        train_dataset=rows[:192],
        eval_dataset=rows[192:],
        compute_metrics=compute_metrics,
        callbacks=[EarlyStoppingCallback(early_stopping_patience=4), FaultCallback()],
    )
    last_checkpoint = get_last_checkpoint(args.output_dir) if os.path.isdir(args.output_dir) else None
    output = trainer.train(resume_from_checkpoint=last_checkpoint)

    state = trainer.state
    faults.point("end", state.global_step)
    evaluation = trainer.evaluate()
    trainer.save_state()
    results.write(
        model,
        counters={"step": state.global_step, "epoch": state.epoch, "scheduler": trainer.lr_scheduler.last_epoch},
        history=state.log_history,
        train_loss=output.training_loss,
        evaluation=evaluation,
        best=[state.best_metric, state.best_model_checkpoint],
    )
    trainer.accelerator.end_training()


if __name__ == "__main__":
    main()
