"""Routing biases follow DeepSeek-V3's rule, and are those of one process under every plan."""

import copy
from functools import partial

import harness
import peft
import pytest
import torch
import torch._dynamo  # optimizers import it at their first use, which is slow: once here instead of in every rank
import transformers as hf
from firefly import scale
from firefly.checkpoint.ranks import Ranks
from firefly.scale import PlanError, export  # noqa: F401 - imported once, not in each rank
from firefly.scale.experts import MixtureOfExperts
from firefly.scale.gather import FullTensors
from scale_compare import sgd
from scale_families import DECODER, EXPERTS, FAMILIES, make, samples
from torch import nn
from torch.nn import functional
from torch.utils.data import default_collate
from transformers.models.deepseek_v3.modeling_deepseek_v3 import DeepseekV3TopkRouter

run = partial(harness.run, timeout=300, watchdog=900)
hf.logging.disable_progress_bar()
SPEED = 0.02
DATA = samples("DeepSeek-V3") + samples("DeepSeek-V3")[4:12]
# Each keeps its bias in another way: as the router's buffer, the block's buffer, the block's parameter, and a
# parameter in a module of its own.
PUBLISHED = {
    "DeepSeek-V3": (hf.DeepseekV3ForCausalLM, FAMILIES["DeepSeek-V3"][1] | {"first_k_dense_replace": 0}),
    "MiniMax-M2": (
        hf.MiniMaxM2ForCausalLM,
        DECODER | {"num_local_experts": 4, "num_experts_per_tok": 2, "head_dim": 4},
    ),
    "AFMoE": (hf.AfmoeForCausalLM, DECODER | EXPERTS | {"num_experts": 4, "num_dense_layers": 0, "head_dim": 4}),
    "ERNIE": (
        hf.Ernie4_5_MoeForCausalLM,
        DECODER | {"moe_num_experts": 4, "moe_k": 2, "moe_intermediate_size": 8, "moe_layer_start_index": 0},
    ),
}


def published(family):
    kind, settings = PUBLISHED[family]
    torch.manual_seed(0)
    model = kind(kind.config_class(**settings | {"bos_token_id": 1, "eos_token_id": 2}))
    for name, param in model.named_parameters():
        if "mlp" in name and param.ndim > 1 and param.requires_grad:
            nn.init.normal_(param, std=0.2)
    return model


def collate(rows):
    """Pads to the longest sample, so ranks have different amounts of padding."""
    batch = default_collate(rows)
    return {key: value[:, : batch["attention_mask"].sum(1).max()].contiguous() for key, value in batch.items()}


class Own(nn.Module):
    """Firefly's layer with groups and the sequence-wise loss."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(DECODER["vocab_size"], 8)
        self.layers = nn.ModuleList(Block() for _ in range(2))
        self.head = nn.Linear(8, DECODER["vocab_size"])

    def forward(self, input_ids, attention_mask, labels):
        hidden, total = self.embed(input_ids), 0
        for layer in self.layers:
            hidden, loss = layer(hidden, labels != -100)
            total = total + loss
        return functional.cross_entropy(self.head(hidden).flatten(0, 1), labels.flatten()) + 0.5 * total


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.mix = nn.Linear(8, 8)
        self.moe = MixtureOfExperts(8, 8, 2, lambda: nn.Linear(8, 8), groups=4, top_groups=2)

    def forward(self, hidden, mask):
        output, loss = self.moe(self.mix(hidden), mask, balance_loss=True)
        return hidden + output, loss


def biases(model):
    names = ("correction_bias", "expert_bias", "moe.bias")
    return [tensor for name, tensor in model.state_dict().items() if name.endswith(names)]


def one_process(start, batch_size=8):
    """Trains with plain torch, and applies the report's rule to the tokens that the experts receive."""
    model, received = copy.deepcopy(start), []
    for name, module in model.named_modules():
        if name.endswith(".experts"):
            module.register_forward_pre_hook(lambda _, args: received.append(args[1]))
    optimizer = sgd([param for param in model.parameters() if param.requires_grad])
    for first in range(0, len(DATA), batch_size):
        batch = collate(DATA[first : first + batch_size])
        output = model(**batch)
        getattr(output, "loss", output).backward()
        optimizer.step()
        optimizer.zero_grad()
        real = (batch["labels"] != -100 if isinstance(model, Own) else batch["attention_mask"] == 1).flatten()
        for bias, chosen in zip(biases(model), received, strict=True):
            load = chosen.view(len(real), -1)[real].flatten().bincount(minlength=bias.numel()).float()
            bias += SPEED * (load.mean() - load).sign()
        received.clear()
    assert all(bias.any() for bias in biases(model))
    return model


def train(plan, start, stop=None, balance=SPEED, **options):
    job = scale.start(plan)
    model, _ = job.shard(copy.deepcopy(start), sgd, balance=balance)
    for batch in job.batches(DATA, 8, shuffle=False, collate_fn=collate, **options):
        job.step(batch)
        # An evaluation must not count, even in training mode.
        with torch.no_grad():
            model(**collate(DATA[4:6]))
        if job.steps + 1 == stop:
            job.stop()
    return job, model


def assert_equal(model, wanted, case):
    full = FullTensors(model, Ranks(None))
    if found := full.gather(full.meta):
        torch.testing.assert_close(found, dict(wanted.state_dict()), rtol=1e-4, atol=1e-5, msg=lambda m: f"{case}: {m}")


def check(start, *plans):
    wanted = one_process(start)
    for plan in plans:
        assert_equal(train(plan, start)[1], wanted, f"{type(start).__name__} under {plan}")


def test_biases_equal_one_process():
    def body(rank):
        check(published("DeepSeek-V3"), "ep=2 microbatch=2 recompute", "pp=2")
        check(published("ERNIE"), "zero=3")
        check(Own(), "ep=2 zero=3 recompute")

    run(2, body)


@pytest.mark.slow
@pytest.mark.parametrize("family", [*PUBLISHED, "own"])
def test_biases_under_every_plan(family):
    def start():
        return Own() if family == "own" else published(family)

    run(2, lambda rank: check(start(), "dp=2", "zero=3", "zero=2 offload", "ep=2", "tp=2", "cp=2", "pp=2 recompute"))
    plans = ("pp=2 ep=2", "pp=2 ep=2 zero=1 schedule=zero-bubble recompute", "tp=2 ep=2 zero=3 microbatch=2")
    run(4, lambda rank: check(start(), *plans))


@pytest.mark.parametrize("family", ["DeepSeek-V3", pytest.param("ERNIE", marks=pytest.mark.slow)])
def test_biases_survive_a_resume_and_the_export(family, tmp_path):
    def body(rank):
        start = published(family)
        wanted = one_process(start)
        train("ep=2 zero=3", start, stop=2, checkpoints=tmp_path / "run")
        job, model = train("dp=2", start, checkpoints=tmp_path / "run")
        assert_equal(model, wanted, family)
        job.save_pretrained(tmp_path / "model", dtype=torch.bfloat16)
        loaded = type(start).from_pretrained(tmp_path / "model", dtype=torch.float32)
        torch.testing.assert_close(biases(loaded), biases(wanted), rtol=0, atol=1e-7)

    run(2, body)


@pytest.mark.slow
def test_a_resume_keeps_the_load_of_accumulated_batches(tmp_path):
    def train_until(plan, start, batches, directory):
        job = scale.start(plan)
        model, optimizer = job.shard(copy.deepcopy(start), sgd, balance=SPEED)
        for batch in job.batches(DATA[:8], 4, epochs=batches // 2, shuffle=False, checkpoints=directory):
            output = model(**batch)
            getattr(output, "loss", output).backward()
            if job.steps == 2:
                optimizer.step()
                optimizer.zero_grad()
        return model

    def body(rank):
        for start in published("DeepSeek-V3"), Own():
            directory = tmp_path / type(start).__name__
            wanted = train_until("dp=2", start, 4, None)
            train_until("ep=2", start, 2, directory)
            torch.testing.assert_close(biases(train_until("dp=2", start, 4, directory)), biases(wanted))

    run(2, body)


@pytest.mark.slow
def test_a_resume_keeps_the_load_of_a_skipped_step(tmp_path):
    def train_until(start, epochs, directory):
        job = scale.start("dp=2")
        model, optimizer = job.shard(copy.deepcopy(start), sgd, balance=SPEED)
        for batch in job.batches(DATA[:8], 4, epochs=epochs, shuffle=False, checkpoints=directory):
            model(**batch).backward()
            job.clip(1.0)
            # A gradient scaler skips steps in this way.
            if job.steps >= 2:
                optimizer.step()
            optimizer.zero_grad()
        return biases(model)

    def body(rank):
        torch.manual_seed(0)
        start = Own()
        train_until(start, 1, tmp_path)
        torch.testing.assert_close(train_until(start, 2, tmp_path), train_until(start, 2, None))

    run(2, body)


@pytest.mark.slow
def test_reproducible_counts_each_microbatch_once():
    def body(rank):
        for start in published("DeepSeek-V3"), Own():
            # With `zero`, one of the two ranks repeats a microbatch.
            job = scale.start("reproducible zero=3 microbatch=3")
            model, _ = job.shard(copy.deepcopy(start), sgd, balance=SPEED)
            for batch in job.batches(DATA, 8, shuffle=False, collate_fn=collate):
                job.step(batch)
            assert_equal(model, one_process(start), type(start).__name__)

    run(2, body)


def test_accumulation_with_the_models_own_checkpointing():
    def body(rank):
        start = published("DeepSeek-V3")
        wanted = copy.deepcopy(start)
        job = scale.start()
        job.shard(wanted, sgd, balance=SPEED)
        job.step(collate(DATA[:8]))
        for reentrant in (False, True):
            model = copy.deepcopy(start)
            model.gradient_checkpointing_enable({"use_reentrant": reentrant})
            model, optimizer = scale.start().shard(model, sgd, balance=SPEED)
            for rows in (DATA[:4], DATA[4:8]):
                model(**collate(rows)).loss.backward()
            tokens = collate(DATA[:8])["attention_mask"].sum()
            assert model.model.layers[0].mlp.gate.expert_load.sum() == 2 * tokens
            optimizer.step()
            torch.testing.assert_close(biases(model), biases(wanted))

    run(1, body)


def test_padding_does_not_count_where_layers_get_another_mask():
    def body(rank):
        settings = PUBLISHED["DeepSeek-V3"][1] | {"index_head_dim": 8, "index_n_heads": 2}
        model = hf.DeepseekV32ForCausalLM(hf.DeepseekV32Config(**settings))
        model, _ = scale.start().shard(model, sgd, balance=SPEED)
        batch = collate(DATA[:8])
        model(**batch, use_cache=False)
        assert model.model.layers[0].mlp.gate.expert_load.sum() == 2 * batch["attention_mask"].sum()

    run(1, body)


def test_balancing_is_requested_or_refused():
    def body(rank):
        for start, balance in (published("DeepSeek-V3"), None), (Own(), 0):
            assert not any(bias.any() for bias in biases(train("", start, stop=1, balance=balance)[1]))
        model, _ = scale.start().shard(published("DeepSeek-V3").bfloat16(), sgd, balance=SPEED)
        assert biases(model)[0].dtype == torch.float32

        def lora(**options):
            return peft.get_peft_model(published("DeepSeek-V3"), peft.LoraConfig(target_modules=["o_proj"], **options))

        scale.start().shard(lora(modules_to_save=["gate"]), sgd, balance=SPEED)
        for model, balance, message in (
            (
                make("Mixtral"),
                SPEED,
                "does not fit MixtralForCausalLM: it has no MixtureOfExperts, and no routing bias",
            ),
            (Own(), True, "must be the change of the routing bias per step"),
            (Own(), -1.0, "must be the change of the routing bias per step"),
            (lora(), SPEED, r"layers.0.mlp.gate, which a saved PEFT adapter would lack"),
        ):
            with pytest.raises(PlanError, match=message):
                scale.start().shard(model, sgd, balance=balance)
        without_topk = nn.Linear(2, 2)
        without_topk.register_buffer("expert_bias", torch.zeros(2))
        with pytest.raises(PlanError, match="does not choose its experts with `topk`"):
            scale.start().shard(without_topk, sgd, balance=SPEED)[0](torch.ones(2))

    run(1, body)


def test_groups_and_the_balance_loss_follow_the_report():
    def body(rank):
        torch.manual_seed(0)
        layer = MixtureOfExperts(6, 12, 3, lambda: nn.Linear(6, 6), groups=4, top_groups=2)
        settings = {"n_routed_experts": 12, "num_experts_per_tok": 3, "n_group": 4, "topk_group": 2}
        router = DeepseekV3TopkRouter(hf.DeepseekV3Config(hidden_size=6, routed_scaling_factor=1.0, **settings))
        # Negative biased scores must still beat the experts of excluded groups.
        router.weight, router.e_score_correction_bias = layer.router.weight, layer.bias.uniform_(-1, -0.7)
        inputs, lengths = torch.randn(3, 10, 6), [10, 4, 0]
        mask = torch.arange(10) < torch.tensor(lengths)[:, None]
        output, loss = layer(inputs, mask, balance_loss=True)

        logits, weights, chosen = router(inputs)
        assert not torch.equal(chosen.sort().values, (logits.sigmoid() + layer.bias).topk(3).indices.sort().values)
        everyone = torch.stack([expert(inputs.flatten(0, 1)) for expert in layer.experts.values()], 1)
        wanted = (everyone[torch.arange(30)[:, None], chosen] * weights[..., None]).sum(1)
        torch.testing.assert_close(output.flatten(0, 1), wanted)
        assert layer.load.tolist() == chosen[mask.flatten()].flatten().bincount(minlength=12).tolist()

        wanted = 0
        for scores, length in zip(logits.sigmoid().view(3, 10, 12)[:2], lengths, strict=False):
            scores = scores[:length]
            fractions = scores.topk(3).indices.flatten().bincount(minlength=12) * 12 / (3 * length)
            wanted += (fractions * (scores / scores.sum(1, keepdim=True)).mean(0)).sum() * length / sum(lengths)
        torch.testing.assert_close(loss, wanted)
        torch.testing.assert_close(*(torch.autograd.grad(each, router.weight) for each in (loss, wanted)))
        with torch.autocast("cpu", torch.bfloat16):
            assert layer(inputs, mask, balance_loss=True)[1] == loss, "the router computes in f32"

        with pytest.raises(ValueError, match=r"needs a mask of the shape \[3, 10\]"):
            layer(inputs, mask.t())
        for options in {"groups": 5}, {"groups": 4, "top_groups": 5}, {"groups": 6}:
            with pytest.raises(ValueError, match="cannot create MixtureOfExperts"):
                MixtureOfExperts(6, 12, 3, nn.Identity, **options)

    run(1, body, init=False)
