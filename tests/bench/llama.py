"""Step time of a small Llama under firefly.scale with zero=3, as a ratio to Accelerate with FSDP2 on Gloo.

    llama.py [--ranks 2 4] [--rounds 15] [--samples N] [--json FILE]

Both train the same weights on the same batches with AdamW, and their losses must agree. They take turns.
"""

import argparse
import math
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from common import spread, table, text, write
from turns import Ranks, serve

TOKENS, VOCABULARY, STEPS = 64, 4096, 3
# Per rank and step.
SAMPLES = 2
Step = Callable[[], Any]


def model_and_data(batch_size: int) -> tuple[Any, list[dict[str, Any]]]:
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes: dict[str, Any] = {"hidden_size": 256, "intermediate_size": 688, "num_hidden_layers": 4}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, num_attention_heads=8, use_cache=False, **sizes))
    return model, [{"input_ids": row, "labels": row} for row in torch.randint(VOCABULARY, (batch_size, TOKENS))]


def firefly_step(batch_size: int) -> Step:
    import torch
    from firefly import scale

    run = scale.start("zero=3")
    model, data = model_and_data(batch_size)
    model, optimizer = run.shard(model, lambda params: torch.optim.AdamW(params, lr=1e-4))
    batches = run.batches(data, batch_size, epochs=1 << 20, shuffle=False)

    def step() -> Any:
        loss = model(**next(batches)).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss

    return step


def accelerate_step(batch_size: int) -> Step:
    import torch
    from accelerate import Accelerator, DistributedType, FullyShardedDataParallelPlugin  # type: ignore[import-untyped]
    from torch.distributed.fsdp import FSDPModule

    accelerator = Accelerator(cpu=True)
    # Accelerate selects FSDP only for accelerators, but its FSDP2 code also runs on CPUs.
    accelerator.state.distributed_type = DistributedType.FSDP
    accelerator.state.fsdp_plugin = FullyShardedDataParallelPlugin(
        fsdp_version=2, reshard_after_forward=True, auto_wrap_policy="transformer_based_wrap"
    )
    model, data = model_and_data(batch_size)
    loader = torch.utils.data.DataLoader(data, batch_size // accelerator.num_processes)  # type: ignore
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=1e-4), loader)
    assert FSDPModule in type(model).__mro__ and torch.distributed.get_backend() == "gloo"

    def epochs() -> Iterator[Any]:
        while True:
            yield from loader

    batches = epochs()

    def step() -> Any:
        loss = model(**next(batches)).loss
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        return loss

    return step


TRAINERS = {"accelerate": accelerate_step, "firefly": firefly_step}


def rank_main(trainer: str, batch_size: int) -> None:
    step = TRAINERS[trainer](batch_size)

    def measure(_: str) -> tuple[float, float]:
        began = time.perf_counter()
        losses = [step() for _ in range(STEPS)]
        return (time.perf_counter() - began) / STEPS, losses[-1].item()

    serve(measure)


def compare(ranks: int, samples: int, rounds: int) -> dict[str, list[float]]:
    """Seconds per step in each round, by the slowest rank."""
    seconds: dict[str, list[float]] = {name: [] for name in TRAINERS}
    command = [__file__, "--samples", str(samples * ranks), "--rank-of"]
    theirs, ours = (Ranks([*command, name], ranks) for name in TRAINERS)
    with closing(theirs), closing(ours):
        sides = [("accelerate", theirs), ("firefly", ours)]
        for number in range(rounds + 1):
            losses = []
            for name, side in sides if number % 2 else reversed(sides):
                results = side.measure()
                losses.append(statistics.mean(loss for _, loss in results))
                # The first round warms up.
                seconds[name] += [max(took for took, _ in results)] if number else []
            assert math.isclose(*losses, rel_tol=1e-3), f"the trainers' losses differ: {losses}"
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--samples", type=int, default=SAMPLES, help="sequences per rank and step")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--rank-of", choices=TRAINERS, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank_of:
        return rank_main(args.rank_of, args.samples)
    rows, result = [], {}
    for ranks in args.ranks:
        seconds = result[str(ranks)] = compare(ranks, args.samples, args.rounds)
        ratio = spread([ours / theirs for theirs, ours in zip(seconds["accelerate"], seconds["firefly"], strict=True)])
        rows.append([ranks, *(f"{1000 * statistics.median(times):.0f}" for times in seconds.values()), text(ratio)])
    table("Step time of a small Llama", ["ranks", "Accelerate, ms", "firefly, ms", "ratio (target 0.8)"], rows)
    write(args.json, {"seconds": result})


if __name__ == "__main__":
    main()
