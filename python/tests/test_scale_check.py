"""The estimates of `python -m firefly.scale check`, compared with real runs."""

from functools import partial

import firefly
import pytest
from firefly import scale
from firefly.scale.check import check, simulate, verify
from firefly.scale.processes import in_subprocesses
from firefly.scale.tree import local, total_bytes
from harness import OURS, run
from peak import peak
from scale_models import Transformer, adamw, loss, texts

SCRIPT = """
import sys
import torch
import firefly.scale as scale
from scale_models import Transformer, adamw, loss, texts

run = scale.start("dp=2")
model, optimizer = run.shard(Transformer(blocks=(True, True), experts=4 * ("--experts" in sys.argv)), adamw, loss)
for batch in run.batches(texts(8), 4):
    if "--by-hand" in sys.argv:
        value = loss(model(batch[0]), batch[1])
        value.backward()
        optimizer.step()
        optimizer.zero_grad()
    else:
        value = run.step(batch)
    print("step", value.item())
"""


@pytest.fixture
def script(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    return str(tmp_path / "train.py")


@pytest.mark.slow
@pytest.mark.skipif(not OURS, reason="about ffreduce's counters")
def test_estimated_traffic_and_memory_match_a_real_run(script):
    plans = ["dp=2", "zero=2", "zero=3", "tp=2", "pp=2", "ep=2"]

    def body(rank):
        measured = []
        for plan in plans:
            running = scale.start(plan)
            model = Transformer(blocks=(True, True), experts=4 * (plan == "ep=2"))
            model, optimizer = running.shard(model, adamw, loss)
            batches = running.batches(texts(16), 4)
            # DDP compares its buckets in the second step.
            running.step(next(batches))
            running.step(next(batches))
            batch = next(batches)
            before = firefly.stats()["operations"]
            running.step(batch)
            after = firefly.stats()["operations"]
            moved = {name: after[name]["bytes"] - before[name]["bytes"] for name in before}
            # Received bytes are already counted as sent.
            sent = {name.replace("_", "").replace("-", ""): size for name, size in moved.items() if name != "recv"}
            states = [value for state in optimizer.state.values() for value in state.values()]
            held = total_bytes([local(each) for each in [*model.parameters(), *states]])
            most = held + peak(lambda now=running, batch=batch: now.step(batch))
            measured.append(({name: size for name, size in sent.items() if size}, most))
        return measured

    measured = run(2, body)[0]
    options = {"ep=2": ["--experts"]}
    checked = {plan: in_subprocesses(partial(simulate, script, options.get(plan, []), plan, 2))[0] for plan in plans}
    for plan, (sent, most) in zip(plans, measured, strict=True):
        estimated = {}
        for (name, _), size in checked[plan].sent.items():
            name = name.replace("-", "")
            estimated[name] = estimated.get(name, 0) + size
        if plan == "ep=2":
            # Not all experts get equally many tokens.
            assert estimated.pop("alltoall") == pytest.approx(sent.pop("alltoall"), rel=0.5)
        assert estimated == sent, plan
        assert checked[plan].memory["Total"] == pytest.approx(most, rel=0.15), plan
    whole, two, three, *_ = (checked[plan].memory for plan in plans)
    assert whole["Total"] > two["Total"] > three["Total"]
    # The optimizer holds two values per weight, plus step counters.
    weights = whole["Parameter"]
    assert (whole["Optstate"] // weights, two["Optstate"] // weights, three["Optstate"] // weights) == (2, 1, 1)


@pytest.mark.slow
def test_check_prints_an_estimate_or_a_refusal(script, capfd):
    assert check(script, [], "pp=2 schedule=gpipe", None) == 0
    message, _ = capfd.readouterr()
    assert message.startswith("dp=1 pp=2 schedule=gpipe: 2 ranks\nwaiting for other stages: 20% of the time")
    assert "step 1" not in message
    assert check(script, ["--by-hand"], "pp=2", None) == 1
    assert "\nrefused: with pp, run.step(batch) trains; " in capfd.readouterr().err
    assert check(script, ["--experts"], "ep=2 pp=2 schedule=zero-bubble", None) == 0
    assert capfd.readouterr().out.startswith(
        "dp=2 pp=2 ep=2 schedule=zero-bubble: 4 ranks\nif all experts get equally many tokens:\nwaiting"
    )
    assert check(script, [], "tp=3", 4) == 1
    assert capfd.readouterr().err == "refused: tp = 3 does not divide the 4 ranks\n"


def test_it_follows_a_loop_with_two_models_and_an_evaluation(tmp_path, capfd):
    script = tmp_path / "train.py"
    script.write_text("""
import torch
import firefly.scale as scale

run = scale.start()
(first, one), (second, other) = (run.shard(torch.nn.Linear(4, 4, bias=False), torch.optim.SGD) for _ in range(2))
data = torch.ones(8, 4)
for batch in run.batches(data, 4):
    with torch.no_grad():
        print(sum(first(each).sum().item() for each in run.batches(data, 4, shuffle=False)))
    second(first(batch)).sum().backward()
    one.step(), other.step()
    one.zero_grad(), other.zero_grad()
""")
    assert check(str(script), [], "dp=2", None) == 0
    message, _ = capfd.readouterr()
    # The gradients, 104 bytes for the loss weight, and 20 per model for its unused parameters.
    assert "weights            128 B" in message and "all-reduce         280 B" in message


VERIFIED = """
import sys
import torch
from torch import nn
import firefly.scale as scale

run = scale.start("zero=3 microbatch=2")
with torch.device("meta"):
    norm = nn.BatchNorm1d(8) if "--batch-norm" in sys.argv else nn.LayerNorm(8)
    model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), norm, nn.Linear(8, 4))
optimizer = torch.optim.AdamW
if "--by-shard" in sys.argv:
    class optimizer(torch.optim.SGD):
        def step(self):
            for param in self.param_groups[0]["params"]:
                for_rank = getattr(param.grad, "_local_tensor", param.grad)
                getattr(param, "_local_tensor", param).data.sub_(for_rank / for_rank.norm())
run.shard(model, optimizer, nn.functional.mse_loss, exact="--inexact" not in sys.argv)
data = list(zip(*torch.randn(2, 64, 4)))
for batch in run.batches(data, 8, checkpoints=sys.argv[1], every=1):
    run.step(batch)
"""


def test_verify_compares_a_script_with_one_process(tmp_path, capfd):
    script, checkpoints = tmp_path / "train.py", tmp_path / "checkpoints"
    script.write_text(VERIFIED)

    def outcome(*flags, plan=None):
        code = verify(str(script), [str(checkpoints), *flags], plan, 2)
        output = capfd.readouterr()
        return code, output.out or output.err

    code, message = outcome()
    assert code == 0 and message.startswith("dp=2 zero=3 microbatch=2 on 2 ranks equals one process in 3 steps"), (
        message
    )
    code, message = outcome("--batch-norm")
    assert code == 1 and "refused: " in message and "2 is a BatchNorm layer" in message
    code, message = outcome("--batch-norm", "--inexact")
    assert code == 1 and "differs from one process in step 1: the gradient of 0.weight is off by" in message
    code, message = outcome("--by-shard")
    assert code == 1 and "differs from one process in step 1: 0.weight is off by" in message
    code, message = outcome(plan="ep=2")
    assert code == 1 and "refused: ep=2 does not fit Sequential" in message
    assert not checkpoints.exists()


LARGE = """
import sys
import torch
import transformers
import firefly.scale as scale

run = scale.start()
kind, layers, width, inner, heads = sys.argv[1], *map(int, sys.argv[2:])
config = getattr(transformers, f"{kind}Config")(
    vocab_size=32000, num_hidden_layers=layers, hidden_size=width, intermediate_size=inner,
    num_attention_heads=heads, num_key_value_heads=8,
)
with torch.device("meta"):
    model = getattr(transformers, f"{kind}ForCausalLM")(config)
run.shard(model, torch.optim.AdamW)
data = [{"input_ids": row, "labels": row} for row in torch.zeros(64, 512, dtype=torch.long)]
for batch in run.batches(data, 64):
    run.step(batch)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "model, plan, parameters_per_rank",
    [
        ("Llama 80 8192 28672 64", "dp=64 zero=3 recompute precision=bf16", 69.0e9 / 64),
        ("Mixtral 2 4096 14336 32", "dp=8 ep=8", 2.82e9 / 8 + 0.346e9),
    ],
    ids=["70B", "experts"],
)
def test_large_models_on_the_meta_device_are_estimated(tmp_path, capfd, model, plan, parameters_per_rank):
    script = tmp_path / "train.py"
    script.write_text(LARGE)
    (estimate,) = in_subprocesses(partial(simulate, str(script), model.split(), plan, None))
    # AdamW has two f32 values per parameter.
    assert estimate.memory["Optstate"] == pytest.approx(8 * parameters_per_rank, rel=0.02)
    if model.startswith("Llama"):
        assert verify(str(script), model.split(), plan, None) == 1
        assert "verify a configuration with fewer layers" in capfd.readouterr().err


def test_a_model_on_the_meta_device_is_estimated(tmp_path, capfd):
    script = tmp_path / "train.py"
    script.write_text(VERIFIED)
    assert check(str(script), [str(tmp_path / "checkpoints")], None, 4) == 0
    assert capfd.readouterr().out.startswith("dp=4 zero=3 microbatch=2: 4 ranks")
