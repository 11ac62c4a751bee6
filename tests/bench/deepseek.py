"""Step time of a small DeepSeek-V3 under firefly.scale with ep=2, as a ratio to torchtitan on Gloo.

    make bench-deepseek ARGS="[--rounds 15] [--samples N] [--plan PLAN] [--json FILE]"

Both train the model of firefly.examples.deepseek, without its prediction module, from the same weights on the same
batch. They use f32, AdamW and bias balancing, and take turns. Their losses and routing biases must agree.
"""

import argparse
import math
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from common import spread, table, text, write
from turns import Ranks, serve

RANKS, TOKENS, STEPS = 2, 64, 3
# Per rank and step.
SAMPLES = 4
RATE, BALANCE_SPEED = 1e-4, 1e-3
# Rounding eventually sends a token to another expert, after which the biases may differ.
COMPARED_ROUNDS = 2
# A step returns this rank's loss. The second function returns the routing biases.
Trainer = tuple[Callable[[], Any], Callable[[], list[Any]]]


def model_and_tokens(samples: int) -> tuple[Any, Any]:
    import torch
    from firefly.examples.deepseek import SIZES
    from transformers import DeepseekV3Config, DeepseekV3ForCausalLM

    torch.manual_seed(0)
    model = DeepseekV3ForCausalLM(DeepseekV3Config(use_cache=False, **SIZES))
    return model, torch.randint(SIZES["vocab_size"], (RANKS * samples, TOKENS + 1))


def firefly_trainer(samples: int, plan: str) -> Trainer:
    import torch
    from firefly import scale

    model, tokens = model_and_tokens(samples)
    run = scale.start(plan)
    model, optimizer = run.shard(model, lambda params: torch.optim.AdamW(params, RATE), balance=BALANCE_SPEED)
    data = [{"input_ids": row[:-1], "labels": row[:-1], "shift_labels": row[1:]} for row in tokens]
    batches = run.batches(data, len(data), epochs=1 << 20, shuffle=False)

    def step() -> Any:
        loss = model(**next(batches)).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss

    return step, lambda: [each for name, each in model.named_buffers() if name.endswith("correction_bias")]


def titan(module: str) -> Any:
    """Imports a module of torchtitan, which only this benchmark's environment has."""
    return import_module(f"torchtitan.{module}")


def titan_attention() -> Any:
    """Returns the configuration of causal attention on a CPU, where torchtitan's own kernels cannot train."""
    from torch.nn import functional

    base: Any = titan("models.common.attention").InnerAttention

    class Causal(base):
        @dataclass(kw_only=True, slots=True)
        class Config(base.Config):
            pass

        def __init__(self, config: Config) -> None:
            super().__init__()

        def forward(self, *parts: Any, scale: float, **_: Any) -> Any:
            query, key, value = (part.unflatten(0, (-1, TOKENS)).transpose(1, 2) for part in parts)
            output = functional.scaled_dot_product_attention(query, key, value, is_causal=True, scale=scale)
            return output.transpose(1, 2).flatten(0, 1)

    return Causal.Config()


def titan_config(sizes: Any, parallelism: Any) -> Any:
    """Returns torchtitan's configuration of the model that transformers' configuration `sizes` describes."""
    flavors, common = titan("models.deepseek_v3.flavors"), titan("models.common")
    config = flavors.build_model_config("debugmodel", parallelism=parallelism, seq_len=TOKENS)
    config.dim = config.tok_embeddings.embedding_dim = config.lm_head.in_features = sizes.hidden_size
    config.vocab_size = config.tok_embeddings.num_embeddings = config.lm_head.out_features = sizes.vocab_size
    config.norm.normalized_shape = sizes.hidden_size
    latent = ("q_lora_rank", "kv_lora_rank", "qk_nope_head_dim", "qk_rope_head_dim", "v_head_dim")
    config.layers = flavors._build_dsv3_layers(
        n_layers=sizes.num_hidden_layers,
        n_dense_layers=sizes.first_k_dense_replace,
        dim=sizes.hidden_size,
        n_heads=sizes.num_attention_heads,
        mscale=1.0,
        dense_hidden_dim=sizes.intermediate_size,
        moe_hidden_dim=sizes.moe_intermediate_size,
        num_experts=sizes.n_routed_experts,
        num_shared_experts=sizes.n_shared_experts,
        router_top_k=sizes.num_experts_per_tok,
        router_score_func=common.Sigmoid.Config(),
        router_route_norm=True,
        router_route_scale=sizes.routed_scaling_factor,
        router_num_expert_groups=sizes.n_group,
        router_num_limited_groups=sizes.topk_group,
        attn_backend="",
        attention_config_factory=lambda _: titan_attention(),
        rope=common.ComplexRoPE.Config(dim=sizes.qk_rope_head_dim, max_context_length=TOKENS, theta=10000.0),
        enable_sp=parallelism.enable_sequence_parallel,
        enable_ep=True,
        **{name: getattr(sizes, name) for name in latent},
    )
    return config


def adapt_titan() -> None:
    """Makes torchtitan run on CPUs and Gloo."""
    import torch
    import torch.distributed as dist

    def all_to_all(outputs: list[Any], inputs: list[Any], group: Any) -> None:
        sizes = list(map(len, outputs))
        received = inputs[0].new_empty(sum(sizes), *inputs[0].shape[1:])
        dist.all_to_all_single(received, torch.cat(inputs), sizes, list(map(len, inputs)), group)
        torch.split_with_sizes_copy(received, sizes, out=outputs)

    # Gloo exchanges parts of different sizes only in a single tensor.
    dist.all_to_all = all_to_all  # type: ignore[assignment]
    # torchtitan assumes CUDA if it finds no accelerator.
    tools = titan("tools.utils")
    tools.device_type, tools.device_module = "cpu", torch.cpu
    titan("distributed.parallelism_context").device_type = "cpu"
    # It always casts its experts to bf16, which is slow on a CPU and would prevent the comparison of the results.
    torch.Tensor.bfloat16 = torch.Tensor.float  # type: ignore[method-assign, assignment]
    # Its converter of weights imports the GPU kernels of a layer that this model lacks.
    absent: Any = SimpleNamespace(GDN=SimpleNamespace(Config=type("Absent", (), {})))
    sys.modules["torchtitan.models.common.attention.gdn"] = absent


def titan_trainer(samples: int, plan: str) -> Trainer:
    import torch
    import torch.distributed as dist
    from torch.nn import functional
    from transformers.core_model_loading import revert_weight_conversion

    adapt_titan()
    dist.init_process_group("gloo")
    source, tokens = model_and_tokens(samples)
    parallelism = titan("config.parallelism").ParallelismConfig(expert_parallel_degree=RANKS)
    contexts = titan("distributed.parallelism_context")
    context = contexts.ParallelismContext.from_config(parallelism, contexts.DistributedTopology(RANKS), dump_folder="")
    config = titan_config(source.config, parallelism)
    with context.activate_spmd():
        model = config.build()
        model.init_weights(buffer_device=torch.device("cpu"))
    adapter = model.state_dict_adapter_cls(config, None)
    model.load_state_dict(adapter.from_hf(revert_weight_conversion(source, source.state_dict())))
    # Neither side compiles or recomputes.
    model.parallelize(
        parallelism_context=context,
        precision=titan("config").PrecisionConfig(param_dtype="float32"),
        parallelism=parallelism,
        local_compile=titan("distributed.local_compile").LocalCompileConfig(),
        activation_remat=None,
        dump_folder="",
    )
    for module in model.modules():
        # Gloo lacks the scaled sum that FSDP would use.
        if hasattr(module, "set_force_sum_reduction_for_comms"):
            module.set_force_sum_reduction_for_comms(True)
    optimizer = torch.optim.AdamW(model.parameters(), RATE, fused=True)
    titan("models.common.moe").register_moe_load_balancing_hook(optimizer, [model], context)
    mine, positions = tokens.chunk(RANKS)[dist.get_rank()], torch.arange(TOKENS).repeat(samples)

    def step() -> Any:
        with context.activate_spmd():
            loss = functional.cross_entropy(model(mine[:, :-1].flatten(), positions), mine[:, 1:].flatten())
            # torchtitan sums the gradients of the ranks.
            (loss / RANKS).backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss

    return step, lambda: [each for name, each in model.named_buffers() if "expert_bias" in name]


TRAINERS = {"torchtitan": titan_trainer, "firefly": firefly_trainer}


def rank_main(trainer: str, samples: int, plan: str) -> None:
    step, biases = TRAINERS[trainer](samples, plan)

    def measure(_: str) -> list[float]:
        began, used = time.perf_counter(), time.process_time()
        losses = [step() for _ in range(STEPS)]
        times = [(time.perf_counter() - began) / STEPS, (time.process_time() - used) / STEPS]
        # torchtitan keeps the mean of a bias at zero, which selects the same experts.
        return [*times, losses[-1].item(), *(value for bias in biases() for value in (bias - bias.mean()).tolist())]

    serve(measure)


def compare(samples: int, plan: str, rounds: int) -> dict[str, dict[str, list[float]]]:
    """Seconds per step in each round: the time of the slowest rank, and the CPU time of all ranks."""
    seconds: dict[str, dict[str, list[float]]] = {kind: {name: [] for name in TRAINERS} for kind in ("elapsed", "CPU")}
    command = [__file__, "--samples", str(samples), "--plan", plan, "--rank-of"]
    theirs, ours = (Ranks([*command, name], RANKS) for name in TRAINERS)
    with closing(theirs), closing(ours):
        sides = [("torchtitan", theirs), ("firefly", ours)]
        for number in range(rounds + 1):
            losses, biases = [], []
            for name, side in sides if number % 2 else reversed(sides):
                results = side.measure()
                losses.append(statistics.mean(each[2] for each in results))
                biases.append(results[0][3:])
                # The first round warms up.
                if number:
                    seconds["elapsed"][name].append(max(each[0] for each in results))
                    seconds["CPU"][name].append(sum(each[1] for each in results))
            first = number < COMPARED_ROUNDS
            assert math.isclose(*losses, rel_tol=1e-5 if first else 1e-3), f"the trainers' losses differ: {losses}"
            assert not first or (any(biases[0]) and math.dist(*biases) < 1e-6), f"the biases differ: {biases}"
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--samples", type=int, default=SAMPLES, help="sequences per rank and step")
    parser.add_argument("--plan", default="ep=2", help="Firefly's plan; torchtitan also shards the other weights")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--rank-of", choices=TRAINERS, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank_of:
        return rank_main(args.rank_of, args.samples, args.plan)
    rows, seconds = [], compare(args.samples, args.plan, args.rounds)
    for kind, times in seconds.items():
        ratio = spread([ours / theirs for theirs, ours in zip(times["torchtitan"], times["firefly"], strict=True)])
        rows.append([kind, *(f"{1000 * statistics.median(each):.0f}" for each in times.values()), text(ratio)])
    table("Step time of a small DeepSeek-V3", ["time", "torchtitan, ms", "firefly, ms", "ratio (target 0.7)"], rows)
    write(args.json, {"seconds": seconds})


if __name__ == "__main__":
    main()
