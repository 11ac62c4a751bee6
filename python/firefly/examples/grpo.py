"""Teaches a language model to answer sums with GRPO, in a job with the roles trainer, rollout and reward.

Each role runs `python -m firefly.examples.grpo`, with one rank. See docs/tutorial-rl.md for the job file.
"""

import argparse
import atexit
import contextlib
import gc
import os
import random
import re
import time
from typing import Any
from xmlrpc.client import ServerProxy
from xmlrpc.server import SimpleXMLRPCServer

import torch
import torch.distributed as dist

import firefly
from firefly import job

PROMPTS = 2
SAMPLES_PER_PROMPT = 8
NEW_TOKENS = 3
CLIP = 0.2
# The ranks in the group that spans both roles. Rank 0 hosts the rendezvous, so a restarted server has an empty one.
ROLLOUT, TRAINER = 0, 1


def join_group(rank: int) -> None:
    address = os.environ["FIREFLY_ROLE_ROLLOUT_MASTER"]
    dist.init_process_group("ffreduce", init_method=f"tcp://{address}", rank=rank, world_size=2)


def load_model(name: str) -> Any:
    # Importing transformers is most of a restart, and garbage collections slow it down.
    gc.disable()
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    gc.freeze()
    # Libraries would report the frozen objects as leaks.
    atexit.register(gc.unfreeze)
    gc.enable()
    return model


def share(value: Any, source: int) -> Any:
    values = [value]
    dist.broadcast_object_list(values, source)
    return values[0]


def share_weights(model: torch.nn.Module) -> None:
    for parameter in model.parameters():
        dist.broadcast(parameter.detach(), TRAINER)


def log_probabilities(logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
    return logits.log_softmax(-1).gather(-1, tokens[:, -NEW_TOKENS:, None]).squeeze(-1)


def serve_rewards() -> None:
    def score(answers: Any, sums: Any) -> list[float]:
        return [float(bool(re.match(rf"\s*{total}\b", answer))) for answer, total in zip(answers, sums, strict=True)]

    server = SimpleXMLRPCServer(("", int(os.environ["FIREFLY_PORT_API"])), logRequests=False)
    server.register_function(score)
    server.serve_forever()


def serve_rollouts(options: argparse.Namespace) -> None:
    join_group(ROLLOUT)
    model = load_model(options.model)
    model.generation_config.update(do_sample=True, top_k=0, max_new_tokens=NEW_TOKENS, eos_token_id=None)
    print(f"serving rollouts as process {os.getpid()}")
    while (prompts := share(None, TRAINER)) is not None:
        share_weights(model)
        out = model.generate(**prompts, output_logits=True, return_dict_in_generate=True)
        share((out.sequences, log_probabilities(torch.stack(out.logits, 1), out.sequences)), ROLLOUT)


def request_rollouts(model: torch.nn.Module, prompts: dict[str, torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
    """The tokens and their log probabilities under the current weights. Waits for a server that is restarting."""
    lost_at = None
    while True:
        try:
            if not dist.is_initialized():
                join_group(TRAINER)
            share(prompts, TRAINER)
            share_weights(model)
            if lost_at:
                print(f"the rollout server has the current weights again after {time.monotonic() - lost_at:.1f} s")
            return share(None, ROLLOUT)
        except dist.DistError as error:
            lost_at = lost_at or time.monotonic()
            print(f"waiting for the rollout server: {error}")
            if dist.is_initialized():
                dist.destroy_process_group()
            # The trainer's weights were only read, so they may still be saved.
            firefly.clear_failure()


def request_rewards(answers: list[str], sums: list[int]) -> torch.Tensor:
    while True:
        try:
            return torch.tensor(ServerProxy(f"http://{os.environ['FIREFLY_ROLE_REWARD_ADDR_API']}").score(answers, sums))
        except ConnectionError as error:
            print(f"waiting for the reward server: {error}")
            time.sleep(1)


def train(options: argparse.Namespace) -> None:
    from transformers import AutoTokenizer

    tokenizer: Any = AutoTokenizer.from_pretrained(options.model)
    model = load_model(options.model)
    optimizer = torch.optim.AdamW(model.parameters(), options.rate, fused=True)
    for step in range(1, options.steps + 1):
        # With one digit each, all prompts have the same length and need no padding.
        pairs = [pair for _ in range(PROMPTS) for pair in [random.choices(range(10), k=2)] * SAMPLES_PER_PROMPT]
        prompts = tokenizer([f"What is {a} + {b}? Answer:" for a, b in pairs], return_tensors="pt")
        tokens, sampled = request_rollouts(model, dict(prompts))
        answers = tokenizer.batch_decode(tokens[:, -NEW_TOKENS:])
        rewards = request_rewards(answers, [a + b for a, b in pairs]).view(PROMPTS, -1)

        # GRPO compares each answer with the others to the same prompt.
        advantages = ((rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)).view(-1, 1)
        current = log_probabilities(model(tokens[:, :-1], logits_to_keep=NEW_TOKENS).logits, tokens)
        ratios = (current - sampled).exp()
        (-torch.min(ratios * advantages, ratios.clamp(1 - CLIP, 1 + CLIP) * advantages).mean()).backward()
        optimizer.step()
        optimizer.zero_grad()

        # A server with outdated weights would show as a mismatch.
        reward, mismatch = rewards.mean().item(), (current - sampled).abs().max().item()
        job.report(reward=reward, mismatch=mismatch)
        print(f"step {step}: reward {reward:.2f}, mismatch {mismatch:.2f}")
    # This lets the rollout server exit without an error. It may just have died.
    with contextlib.suppress(dist.DistError):
        share(None, TRAINER)
    # While there is a process group, transformers saves only on its rank 0.
    dist.destroy_process_group()
    model.save_pretrained(options.out)
    tokenizer.save_pretrained(options.out)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="hub name or directory")
    parser.add_argument("--out", default="model", metavar="DIR", help="directory for the trained model [%(default)s]")
    parser.add_argument("--steps", type=int, default=8, help="number of updates [%(default)s]")
    parser.add_argument("--rate", type=float, default=1e-5, help="learning rate [%(default)s]")
    options = parser.parse_args()
    match os.environ.get("FIREFLY_ROLE"):
        case "trainer":
            train(options)
        case "rollout":
            serve_rollouts(options)
        case "reward":
            serve_rewards()
        case _:
            parser.error("run this in a job with the roles trainer, rollout and reward; see docs/tutorial-rl.md")


if __name__ == "__main__":
    main()
