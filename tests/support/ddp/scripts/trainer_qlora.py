"""QLoRA in the Trainer: a Llama in bitsandbytes' 4 bits, with a LoRA adapter. 32 steps, 8 an epoch."""

import os

import datasets
import faults
import peft
import results
import tiny_data
import transformers

faults.watch_backward()
transformers.set_seed(0)
tokenizer = tiny_data.transformers_tokenizer()
sizes = tiny_data.transformer_sizes() | {"hidden_size": 64, "intermediate_size": 64}
base = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes))
if not os.path.exists(path := f"base-{os.environ.get('RANK', '0')}"):
    base.save_pretrained(path, is_main_process=True)
quantization = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
model = transformers.AutoModelForCausalLM.from_pretrained(path, quantization_config=quantization, device_map="cpu")
model = peft.prepare_model_for_kbit_training(model, use_gradient_checkpointing=False)
model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1))
texts = tiny_data.sentences(64 * int(os.environ.get("WORLD_SIZE", "1")), seed=0)
trainer = transformers.Trainer(
    model,
    transformers.TrainingArguments("trained", use_cpu=True, learning_rate=0.01, num_train_epochs=4, save_strategy="no"),
    train_dataset=datasets.Dataset.from_dict(dict(tokenizer(texts))),
    data_collator=transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False),
)
output = trainer.train()
adapter = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
results.write(counters={"step": output.global_step}, adapter=adapter, loss=output.training_loss)
