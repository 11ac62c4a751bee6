"""TRL's supervised fine-tuning on the Trainer of Transformers, with gradient accumulation and evaluation."""

import torch
from comparison import CHECKPOINT_STEP, STEPS, compare
from datasets import Dataset
from tokenizers import Tokenizer, models
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

VOCABULARY = 32


def train(accumulation, directory, resume):
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, **sizes))
    words = Tokenizer(models.WordLevel({str(token): token for token in range(VOCABULARY)}, unk_token="0"))
    dataset = Dataset.from_dict({"input_ids": torch.randint(2, VOCABULARY, (32, 8)).tolist()})
    arguments = SFTConfig(
        str(directory),
        use_cpu=True,
        ddp_backend="gloo",
        bf16=False,
        max_steps=STEPS,
        learning_rate=0.01,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=accumulation,
        logging_steps=1,
        save_steps=CHECKPOINT_STEP,
        eval_strategy="steps",
        eval_steps=CHECKPOINT_STEP,
        report_to="none",
        disable_tqdm=True,
    )
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")
    trainer = SFTTrainer(model, arguments, train_dataset=dataset, eval_dataset=dataset, processing_class=tokenizer)
    trainer.train(resume_from_checkpoint=str(directory / f"checkpoint-{CHECKPOINT_STEP}") if resume else None)
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    # The checkpoint includes the log of the earlier steps.
    return losses[CHECKPOINT_STEP:] if resume else losses


def test_trl(tmp_path):
    compare(train, {"sft": 2}, tmp_path)
