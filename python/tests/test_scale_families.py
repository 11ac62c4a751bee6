"""Published model families under each plan, compared with one process.

    python python/tests/test_scale_families.py [FAMILY ...]

prints the outcome of each plan.
"""

import sys
from dataclasses import replace
from functools import partial

import peft
import pytest
import timm
import torch
import torch.distributed.pipelining.schedules  # slow to import: once here instead of in every rank
from firefly import scale
from firefly.scale.memory import parameter_bytes
from harness import run
from scale_compare import Case, sgd
from scale_families import FAMILIES, VOCABULARY, case, make
from transformers import DataCollatorWithFlattening

# The pipeline is last, because only one of its ranks may see a refusal.
PLANS = ["dp=2", "zero=1", "zero=3 microbatch=2", "reproducible microbatch=2", "tp=2", "cp=2", "ep=2", "pp=2"]
TOLERANCE = 1e-4


def cell(cases, plan):
    try:
        for each in cases:
            each.check(plan, TOLERANCE)
    except scale.PlanError as error:
        print(error, file=sys.stderr)
        return "no experts" if "it has no MixtureOfExperts" in str(error) else "refused"
    except torch.distributed.DistBackendError as error:
        return f"CRASHED: {error}"
    return "equal"


def row(family):
    """Returns the outcome of each plan, in training mode and in eval mode."""

    def body(rank):
        cases = [case(family, training) for training in (True, False)]
        return [cell(cases, plan) for plan in PLANS]

    outcomes = [
        "refused" if "refused" in ranks else min(ranks) for ranks in zip(*run(2, body, watchdog=900), strict=True)
    ]
    return f"| {family} | {' | '.join(outcomes)} |"


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_the_documented_families(family):
    has_experts = family in ("Mixtral", "Qwen3-MoE", "DeepSeek-V3")
    wanted = ["equal" if has_experts or plan != "ep=2" else "no experts" for plan in PLANS]
    assert row(family) == f"| {family} | {' | '.join(wanted)} |"


def test_representative_families():
    def body(rank):
        llama = case("Llama, tied, one KV head", training=False)
        for plan in "dp=2", "zero=3 microbatch=2", "pp=2":
            llama.check(plan)
        llama.check("zero=1", manual=True)
        for family, plan, fraction in ("GPT-2", "tp=2", 0.56), ("Mixtral", "ep=2", 0.65):
            each = case(family)
            running, _ = each.check(plan)
            assert parameter_bytes(running.parts) < fraction * parameter_bytes([each.reference()[0]]), family
        each.check("ep=2", manual=True)
        case("T5").check("pp=2 schedule=dualpipe microbatch=4")

    run(2, body)


def test_packed_sequences_split_into_microbatches():
    def body(rank):
        generator = torch.Generator().manual_seed(1)
        data = [{"input_ids": torch.randint(3, VOCABULARY, (2 + n * 3 % 7,), generator=generator)} for n in range(14)]
        collate = DataCollatorWithFlattening(return_flash_attn_kwargs=True, return_seq_idx=True)
        packed = Case(partial(make, "Llama", use_cache=False), data, 7, loader={"collate_fn": collate})
        for plan in "dp=2", "zero=3 microbatch=2", "pp=2":
            packed.check(plan)

    run(2, body)


def lora(family, **options):
    config = peft.LoraConfig(r=4, target_modules="all-linear", init_lora_weights=False, **options)
    return peft.get_peft_model(make(family), config)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["Llama", "GPT-2"])
def test_tensor_parallelism_within_lora(family):
    def body(rank):
        adapted = replace(case(family), make=partial(lora, family, fan_in_fan_out=family == "GPT-2"))
        running, _ = adapted.check("tp=2")
        assert parameter_bytes(running.parts) < 0.7 * parameter_bytes([adapted.reference()[0]])

    run(2, body, watchdog=900)


@pytest.mark.slow
@pytest.mark.parametrize("when", ["before", "after"])
def test_tensor_parallelism_within_compile(when):
    def body(rank):
        small = replace(case("Llama"), make=partial(make, "Llama", num_hidden_layers=1))
        small.check("tp=2", manual=True, **{when: partial(torch.compile, backend="aot_eager")})

    run(2, body, watchdog=900)


@pytest.mark.slow
@pytest.mark.parametrize(
    "family, plans",
    [
        ("Llama, tied, one KV head", ["tp=2 pp=2", "tp=2 zero=3", "zero=3 pp=2", "cp=2 zero=1"]),
        ("Mixtral", ["ep=4", "ep=2", "ep=2 zero=3 microbatch=2", "ep=2 pp=2", "ep=2 tp=2"]),
    ],
    ids=["tied", "experts"],
)
def test_combined_plans(family, plans):
    def body(rank):
        each = case(family)
        for plan in plans:
            each.check(plan)

    run(4, body, watchdog=900)


@pytest.mark.slow
def test_stacked_experts_resume_under_another_plan(tmp_path):
    def train(plan, stop):
        each, running = case("Mixtral"), scale.start(plan)
        model, _ = running.shard(make("Mixtral"), sgd)
        for batch in running.batches(each.data, 8, shuffle=False, checkpoints=tmp_path):
            running.step(batch, clip=each.clip)
            if stop:
                running.stop()
        return running.steps, each.error(model)

    assert run(2, lambda rank: train("ep=2", stop=True))[0][0] == 1
    for steps, error in run(2, lambda rank: train("zero=3", stop=False)):
        assert steps == 2 and error < TOLERANCE


META = {
    "T5": partial(make, "T5", d_model=64, d_ff=128),
    "GPT-2 with LoRA": lambda: peft.get_peft_model(make("GPT-2", n_embd=64), peft.LoraConfig(fan_in_fan_out=True)),
    "BERT": partial(make, "BERT", hidden_size=64),
    "timm ResNet": partial(timm.models.ResNet, timm.models.resnet.BasicBlock, (1, 1, 1, 1), 8, channels=(16,) * 4),
}


def test_meta_models_get_their_own_initialisation():
    def initialised(create, plan):
        running = scale.start(plan)
        with torch.device("meta"):
            model = create()
        return running.shard(model, sgd)[0]

    def body(rank):
        for name, create in META.items():
            usual, model = create(), initialised(create, "dp=2").module
            tensors = dict(model.named_parameters()) | dict(model.named_buffers())
            for key, wanted in (dict(usual.named_parameters()) | dict(usual.named_buffers())).items():
                if not wanted.is_floating_point() or wanted.min() == wanted.max():
                    assert torch.equal(tensors[key], wanted), f"{name}: {key}"
                elif wanted.numel() > 400:
                    assert tensors[key].std().item() == pytest.approx(wanted.std().item(), rel=0.2), f"{name}: {key}"
        full = initialised(partial(make, "GPT-2"), "dp=2").module.state_dict()
        for key, tensor in initialised(partial(make, "GPT-2"), "pp=2").state_dict().items():
            assert torch.equal(tensor, full[key]), key

    run(2, body)


if __name__ == "__main__":
    print(f"| Model | {' | '.join(f'`{plan}`' for plan in PLANS)} |\n|{' --- |' * (len(PLANS) + 1)}")
    for name in sys.argv[1:] or FAMILIES:
        print(row(name), flush=True)
