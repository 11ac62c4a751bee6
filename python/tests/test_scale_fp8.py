"""`precision=fp8` against torchao in one process, and the import of FP8 weights against transformers.

To print the differences of all plans: python python/tests/test_scale_fp8.py
"""

import copy
import json
import sys
from functools import partial

import harness
import pytest
import torch
import torch._dynamo  # optimizers import it at their first use, which is slow: once here instead of in every rank
import torch.distributed as dist
import transformers as hf
from firefly import scale
from firefly.checkpoint import CheckpointError
from firefly.checkpoint.ranks import Ranks
from firefly.scale import PlanError, export  # noqa: F401 - imported once, not in each rank
from firefly.scale.experts import MixtureOfExperts
from firefly.scale.fp8 import fp8_modules
from firefly.scale.gather import FullTensors
from safetensors.torch import load_file, save_file
from scale_families import VOCABULARY, make
from torch import nn
from torch.nn import functional
from torchao.float8 import Float8LinearConfig, convert_to_float8_training

run = partial(harness.run, timeout=300, watchdog=900)
hf.logging.disable_progress_bar()
SIZES = {"hidden_size": 32, "intermediate_size": 48, "initializer_range": 0.05}
LATENT = {"q_lora_rank": 16, "kv_lora_rank": 16, "qk_rope_head_dim": 16, "qk_nope_head_dim": 16, "v_head_dim": 16}
MODELS = {
    "Llama": SIZES,
    "DeepSeek-V3": SIZES | LATENT | {"moe_intermediate_size": 16, "first_k_dense_replace": 0},
}
# Relative to the norm of the gradients. The second is for plans that round differently in bf16, or that weight a
# rank's loss by other than a power of two, because FP8 amplifies that.
BOUND, ROUNDING_BOUND = 0.005, 0.1
PLANS = {
    2: ["dp=2", "zero=3", "zero=1 microbatch=2 recompute", "ep=2", "ep=2 zero=3 recompute", "pp=2", "cp=2", "tp=2"],
    3: ["dp=3 zero=3"],
    4: ["ep=2 pp=2", "tp=2 zero=3"],
}


class Separate(nn.Module):
    """Stacked experts as one `nn.Linear` for each matrix, which torchao can convert."""

    def __init__(self, stacked, wide):
        super().__init__()
        self.wide = wide
        self.gate_up_proj, self.down_proj = nn.ModuleList(), nn.ModuleList()
        for key, weights in stacked.named_parameters():
            for weight in weights:
                getattr(self, key).append(nn.Linear(*weight.shape[::-1], bias=False))
                getattr(self, key)[-1].weight = nn.Parameter(weight.detach())

    def forward(self, tokens, chosen, weights):
        output, weights = torch.zeros_like(tokens), weights.float() if self.wide else weights
        for expert in chosen.unique():
            rows, places = torch.where(chosen == expert)
            gate, up = self.gate_up_proj[expert](tokens[rows]).chunk(2, -1)
            result = self.down_proj[expert](functional.silu(gate) * up) * weights[rows, places, None]
            output = output.index_add(0, rows, result.to(output.dtype))
        return output


def problem(family, seed=0, **settings):
    torch.manual_seed(seed)
    tokens = torch.randint(3, VOCABULARY, (8, 16))
    return make(family, **MODELS[family], **settings), [{"input_ids": row, "labels": row} for row in tokens]


def with_torchao(start, data, convert=True, wide=False):
    """Returns the loss and gradients of one process that uses nothing of Firefly.

    wide  whether the experts' outputs are weighted in f32, as they are under `ep`
    """
    model = copy.deepcopy(start)
    for layer in model.model.layers:
        if hasattr(layer.mlp, "experts"):
            layer.mlp.experts = Separate(layer.mlp.experts, wide)
    if convert:
        config = Float8LinearConfig(**vars(Float8LinearConfig.from_recipe_name("rowwise")) | {"emulate": True})
        convert_to_float8_training(model.model.layers, config=config)
    with torch.autocast("cpu", torch.bfloat16):
        loss = model(**torch.utils.data.default_collate(data)).loss
    loss.backward()

    def gradient(name):
        if name.endswith("_proj"):
            return torch.stack([gradient(f"{name}.{at}.weight") for at in range(len(model.get_submodule(name)))])
        param = model.get_parameter(name)
        return torch.zeros_like(param) if param.grad is None else param.grad

    return loss.item(), {name: gradient(name) for name, _ in start.named_parameters()}


def gathered(model):
    full = FullTensors(model, Ranks(None))
    return full.gather(full.meta)


def with_firefly(plan, start, data):
    job = scale.start(f"{plan} precision=fp8")
    model, _ = job.shard(copy.deepcopy(start), lambda params: torch.optim.SGD(params, lr=1))
    (loss,) = [job.step(batch).item() for batch in job.batches(data, len(data), shuffle=False)]
    return loss, {name: start.state_dict()[name] - value for name, value in gathered(model).items()}


def differences(found, wanted):
    """Returns the relative differences of the loss and, on rank 0, of the gradients."""
    squares = sum((found[1][name] - each).square().sum() for name, each in wanted[1].items() if found[1])
    return abs(found[0] / wanted[0] - 1), float(
        squares / sum(each.square().sum() for each in wanted[1].values())
    ) ** 0.5


def measure(family, plans, seed=0):
    start, data = problem(family, seed)
    wanted = with_torchao(start, data)
    fitting = [plan for plan in plans if "ep" not in plan or family != "Llama"]
    found = {plan: differences(with_firefly(plan, start, data), wanted) for plan in fitting}
    return found | {"bf16": differences(with_torchao(start, data, convert=False), wanted)}


def check(family, plans):
    found = measure(family, plans)
    # A plan that computed in bf16 instead must fail.
    rounding_bound = min(ROUNDING_BOUND, 0.8 * found.pop("bf16")[1])
    assert rounding_bound > 3 * BOUND
    for plan, (loss, gradients) in found.items():
        rounds_differently = any(word in plan for word in ("tp", "cp", "ep", "dp=3"))
        assert loss < 1e-3 and gradients < (rounding_bound if rounds_differently else BOUND), found


@pytest.mark.parametrize(
    ("ranks", "plan"),
    [
        (2, "ep=2 zero=3"),
        pytest.param(4, "pp=2 ep=2 schedule=dualpipe", marks=pytest.mark.slow),
        pytest.param(4, "pp=2 ep=2 schedule=dualpipe recompute", marks=pytest.mark.slow),
    ],
)
def test_sharded_experts_are_close_to_torchao(ranks, plan):
    def body(rank):
        start, data = problem("DeepSeek-V3", num_hidden_layers=ranks)
        loss, gradients = differences(with_firefly(plan, start, data), with_torchao(start, data, wide=True))
        assert loss < 1e-5 and gradients < BOUND, (loss, gradients)

    run(ranks, body)


@pytest.mark.slow
@pytest.mark.parametrize("ranks", PLANS)
@pytest.mark.parametrize("family", MODELS)
def test_every_plan_is_close_to_torchao(family, ranks):
    run(ranks, lambda rank: check(family, PLANS[ranks]))


def test_one_rank_and_refusals(monkeypatch):
    def body(rank):
        loss, gradients = measure("Llama", ["dp=1"])["dp=1"]
        assert loss == 0 and gradients < 1e-5

        moe = MixtureOfExperts(16, 16, 1, lambda: nn.Linear(16, 16))
        model = nn.Sequential(nn.Linear(8, 16), nn.Linear(16, 16), moe, nn.Linear(16, 16))
        assert fp8_modules(model, list("0123")) == ["1", *(f"2.experts.{at}" for at in range(16))]
        job = scale.start("precision=fp8 recompute")
        job.shard(model, torch.optim.SGD, functional.mse_loss)
        # Most experts get no token.
        assert job.step((torch.randn(2, 8), torch.randn(2, 16))).isfinite()

        with pytest.raises(PlanError, match="does not fit Sequential: its layers have no nn.Linear whose sizes"):
            scale.start("precision=fp8").shard(nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)), torch.optim.SGD)
        monkeypatch.setitem(sys.modules, "torchao.float8", None)
        with pytest.raises(PlanError, match="needs torchao.*pip install torchao"):
            scale.start("precision=fp8").shard(problem("Llama")[0], torch.optim.SGD)

    run(1, body)


def test_a_copy_of_the_model_computes_with_its_own_weights():
    """`AveragedModel` and reference models are such copies."""

    def body(rank):
        start, data = problem("DeepSeek-V3")
        model, _ = scale.start("precision=fp8 recompute").shard(start, torch.optim.SGD, balance=0.1, methods=["generate"])
        batch = torch.utils.data.default_collate(data)
        wanted, other = model(**batch).loss, copy.deepcopy(model)
        for param in model.parameters():
            nn.init.normal_(param)
        assert other(**batch).loss == wanted != model(**batch).loss

    run(1, body)


def publish(directory, block):
    """Saves a model as DeepSeek does. Returns the model with the values that its files stand for."""
    model = problem("DeepSeek-V3")[0]
    model.save_pretrained(directory / "exact")
    exact, stored = load_file(directory / "exact/model.safetensors"), {}
    for name, weight in exact.items():
        stored[name] = weight
        if "proj" in name:
            bands = [band.split(block[1], 1) for band in weight.split(block[0])]
            scales = [[tile.abs().max() / 448 for tile in band] for band in bands]
            stored[name] = torch.empty_like(weight, dtype=torch.float8_e4m3fn)
            stored[f"{name}_scale_inv"] = torch.tensor(scales)
            for row, band in enumerate(stored[name].split(block[0])):
                for column, tile in enumerate(band.split(block[1], 1)):
                    tile.copy_(bands[row][column] / scales[row][column])
                    bands[row][column].copy_(tile.float() * scales[row][column])
    model.config.quantization_config = {
        "quant_method": "fp8",
        "activation_scheme": "dynamic",
        "weight_block_size": block,
    }
    model.config.save_pretrained(directory)
    save_file(stored, directory / "model.safetensors")
    return type(model).from_pretrained(None, config=problem("DeepSeek-V3")[0].config, state_dict=exact)


def load(plan, directory):
    job = scale.start(plan)
    with torch.device("meta"):
        model = hf.AutoModelForCausalLM.from_config(hf.AutoConfig.from_pretrained(directory), dtype=torch.float32)
    return job, job.shard(model, torch.optim.SGD, pretrained=directory)[0]


def test_block_quantised_weights(tmp_path):
    def body(rank):
        # The second size leaves incomplete blocks, and shards that start inside a block.
        for block, plan in ([16, 8], "ep=2 zero=3"), ([12, 20], "tp=2"):
            directory = tmp_path / plan
            wanted = publish(directory, block) if rank == 0 else None
            dist.barrier()
            job, model = load(plan, directory)
            found = gathered(model)
            job.save_pretrained(directory / "out")
            if rank == 0:
                assert "quantization_config" not in json.loads((directory / "out/config.json").read_text())
                others = [wanted, hf.AutoModelForCausalLM.from_pretrained(directory / "out")]
                if block == [16, 8]:
                    others.append(hf.AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32))
                for other in others:
                    torch.testing.assert_close(found, dict(other.state_dict()), rtol=0, atol=0)
        if rank == 0:
            config = json.loads((directory / "config.json").read_text())
            config["quantization_config"]["weight_block_size"] = [128, 128]
            (directory / "config.json").write_text(json.dumps(config))
        dist.barrier()
        with pytest.raises(CheckpointError, match=r"is not FP8 in blocks of \[128, 128\]"):
            load("dp=2", directory)

    run(2, body)


if __name__ == "__main__":
    for family in MODELS:
        for ranks, plans in PLANS.items():
            seeds = run(ranks, lambda rank, f=family, p=plans: [measure(f, p, seed) for seed in range(3)])[0]
            for plan in seeds[0]:
                loss, gradients = map(max, zip(*(each[plan] for each in seeds), strict=True))
                print(f"{family:12} {plan:32} loss {loss:.1e}  gradients {gradients:.1e}")
