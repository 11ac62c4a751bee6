"""The jobs of an array for tests/page/trainers.mjs: `page_trainers.py DIRECTORY TRAINER`.

Each trains for 6 steps and evaluates after every second one. It saves the values that the trainer itself has
logged in DIRECTORY/TRAINER.json, as pairs of a step and a value.
"""

import json
import sys
from collections import defaultdict
from pathlib import Path

# `firefly.job` needs no built package.
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
DIRECTORY, TRAINER = Path(sys.argv[1]), sys.argv[2]
logged = defaultdict(list)


def hugging_face():
    import torch
    import transformers
    from datasets import Dataset
    from tokenizers import Tokenizer, models

    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, **sizes))
    tokens = torch.randint(2, 32, (16, 8)).tolist()
    data = dict.fromkeys(["train_dataset", "eval_dataset"], Dataset.from_dict({"input_ids": tokens, "labels": tokens}))
    steps = {"max_steps": 6, "logging_steps": 1, "eval_strategy": "steps", "eval_steps": 2, "save_strategy": "no"}
    options = {"output_dir": DIRECTORY / TRAINER, "use_cpu": True, "bf16": False, "report_to": "tensorboard", **steps}
    if TRAINER == "trl":
        import trl

        words = Tokenizer(models.WordLevel({str(token): token for token in range(32)}, unk_token="0"))
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")
        trainer = trl.SFTTrainer(model, trl.SFTConfig(**options), processing_class=tokenizer, **data)
    else:
        trainer = transformers.Trainer(model, transformers.TrainingArguments(**options), **data)
    trainer.train()
    for entry in trainer.state.log_history:
        for name in entry.keys() & {"loss", "eval_loss", "mean_token_accuracy"}:
            logged[name].append((entry["step"], entry[name]))


def lightning():
    import lightning as pl
    import torch

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch):
            return self.layer(batch).square().mean()

        def validation_step(self, batch):
            loss = self.training_step(batch)
            self.log("val_loss", loss)
            logged["val_loss"].append((self.global_step, loss.item()))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    options = {"max_steps": 6, "num_sanity_val_steps": 0, "default_root_dir": DIRECTORY, "enable_checkpointing": False}
    pl.Trainer(accelerator="cpu", **options).fit(Module(), torch.ones(2, 8, 4), torch.ones(1, 8, 4))


def plain():
    """A loop that reports its values, but not its steps."""
    import torch
    from firefly import job

    weight = torch.nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([weight], lr=0.1)
    for step in range(1, 7):
        weight.square().sum().backward()
        optimizer.step()
        job.report(loss=abs(step - 4) + 1)
        logged["loss"].append((step, abs(step - 4) + 1))


def torchless():
    from firefly import job

    for step in range(3):
        job.report_progress(step)
        job.report(loss=step + 1)
        logged["loss"].append((step, step + 1))


{"lightning": lightning, "plain": plain, "torchless": torchless}.get(TRAINER, hugging_face)()
(DIRECTORY / f"{TRAINER}.json").write_text(json.dumps(logged))
