"""Fine-tunes a Hugging Face language model on instructions, and saves it for `from_pretrained`.

    ff run -n 2 -- python -m firefly.examples.finetune --data mnt/data.jsonl --checkpoints mnt/run --out mnt/model

Each line of the data is {"instruction": "...", "response": "..."}. See docs/tutorial-finetune.md.
"""

import argparse
import json
from typing import Any

import torch
import torch.distributed as dist
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, DataCollatorForSeq2Seq

from firefly import scale

IGNORED_LABEL = -100
WARMUP_STEPS = 5


def encode(tokenizer: Any, instruction: str, response: str, max_length: int) -> dict[str, list[int]]:
    """Tokenizes a sample in the model's chat format, if it has one. Only the response has labels."""
    if tokenizer.chat_template:
        messages = [{"role": "user", "content": instruction}]
        prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
    else:
        prompt = tokenizer.encode(f"Instruction: {instruction}\nResponse:\n")
    if len(prompt) >= max_length:
        raise ValueError(f"its prompt has {len(prompt)} tokens, which leaves none for the response; raise --max-length")
    answer = [*tokenizer.encode(response, add_special_tokens=False), tokenizer.eos_token_id][: max_length - len(prompt)]
    return {"input_ids": prompt + answer, "labels": [IGNORED_LABEL] * len(prompt) + answer}


def read_samples(path: str, tokenizer: Any, max_length: int) -> list[dict[str, list[int]]]:
    samples = []
    with open(path, encoding="utf-8") as lines:
        for number, line in enumerate(lines, 1):
            try:
                if line.strip():
                    record = json.loads(line)
                    samples.append(encode(tokenizer, record["instruction"], record["response"], max_length))
            except (ValueError, KeyError, TypeError) as error:
                cause = f"it has no {error}" if isinstance(error, KeyError) else error
                raise SystemExit(f"cannot use line {number} of {path}: {cause}") from None
    return samples


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="hub name or directory")
    parser.add_argument("--data", required=True, metavar="FILE", help="JSON lines with instruction and response")
    parser.add_argument("--out", required=True, metavar="DIR", help="directory for the fine-tuned model")
    parser.add_argument("--checkpoints", metavar="DIR", help="directory to resume from and save checkpoints to")
    parser.add_argument("--plan", default="zero=3", help="parallelism plan [%(default)s]")
    parser.add_argument("--batch", type=int, default=16, help="global batch size [%(default)s]")
    parser.add_argument("--epochs", type=int, default=1, help="number of epochs [%(default)s]")
    parser.add_argument("--rate", type=float, default=1e-4, help="learning rate [%(default)s]")
    parser.add_argument("--max-length", type=int, default=512, help="maximum tokens per sample [%(default)s]")
    parser.add_argument("--lora", type=int, metavar="RANK", help="train and save only LoRA adapters of this rank")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    run = scale.start(options.plan)

    tokenizer: Any = AutoTokenizer.from_pretrained(options.model)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    samples = read_samples(options.data, tokenizer, options.max_length)

    # On the meta device the model takes no memory. Each rank then reads only its shards.
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(options.model), dtype=torch.float32)
    if options.lora:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=options.lora, target_modules="all-linear"))
    _, optimizer = run.shard(model, lambda params: torch.optim.AdamW(params, options.rate), pretrained=options.model)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1 / WARMUP_STEPS, total_iters=WARMUP_STEPS)

    tracker = scale.Tracker(run, every=1)
    collate = DataCollatorForSeq2Seq(tokenizer, label_pad_token_id=IGNORED_LABEL)
    for batch in run.batches(
        samples,
        options.batch,
        epochs=options.epochs,
        checkpoints=options.checkpoints,
        also={"schedule": schedule},
        collate_fn=lambda samples: dict(collate(samples)),
    ):
        tracker.step(batch, loss=run.step(batch, clip=1.0))
        if run.last:
            schedule.step()

    run.save_pretrained(options.out)
    if dist.get_rank() == 0:
        tokenizer.save_pretrained(options.out)
        print(f"saved {options.out} after step {run.steps}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
