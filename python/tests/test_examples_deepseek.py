"""The DeepSeek-V3 example equals one process, with its prediction module and its routing biases."""

import sys
from functools import partial

import harness
import pytest
import torch
import torch._dynamo  # optimizers import it at their first use, which is slow: once here instead of in every rank
import torch.distributed as dist
import transformers as hf
from firefly.data import write_records
from firefly.examples import deepseek
from firefly.scale.check import check

run = partial(harness.run, timeout=300, watchdog=900)
STEPS = 3


def one_process(weights, tokens):
    """Trains with plain torch, and applies the report's rule to the choices of the routers."""
    model = deepseek.DeepseekV3WithPrediction(hf.DeepseekV3Config(**deepseek.SIZES))
    model.load_state_dict(weights, strict=False)
    optimizer, chosen = torch.optim.SGD(model.parameters(), 1), {}
    for name, module in model.named_modules():
        if name.endswith(".gate"):
            module.register_forward_hook(lambda router, _, output: chosen.update({router: output[2]}))
    for _ in range(STEPS):
        model(tokens).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1)
        optimizer.step()
        optimizer.zero_grad()
        for router, experts in chosen.items():
            load = experts.flatten().bincount(minlength=model.config.n_routed_experts).float()
            router.e_score_correction_bias += deepseek.BALANCE_SPEED * (load.mean() - load).sign()
    assert len(chosen) == 4 and all(router.e_score_correction_bias.any() for router in chosen)
    return {name: tensor for name, tensor in model.state_dict().items() if not name.startswith("predictions.")}


@pytest.mark.slow
def test_every_plan_exports_the_model_of_one_process(tmp_path, monkeypatch):
    # An epoch is one batch, so the order of the records does not matter.
    tokens = torch.randint(256, (8, 10), generator=torch.Generator().manual_seed(0))
    write_records(tmp_path / "text", map(bytes, tokens.tolist()))

    def sgd(params, rate):
        """Replaces Adam, which would amplify the rounding of small gradients."""
        if dist.get_world_size() == 1:
            torch.save({name: param.detach() for param, name in params.names.items()}, tmp_path / "initial")
        return torch.optim.SGD(params, rate)

    monkeypatch.setattr(torch.optim, "AdamW", sgd)

    def train(ranks, plan, *options):
        def body(rank):
            sys.argv = ["deepseek", f"--data={tmp_path}/text", f"--out={tmp_path}/{plan}", f"--plan={plan}"]
            sys.argv += ["--rate=1", f"--epochs={STEPS}", *options]
            deepseek.main()

        run(ranks, body)
        model, report = hf.AutoModelForCausalLM.from_pretrained(tmp_path / plan, output_loading_info=True)
        assert not any(report.values()), report
        return dict(model.state_dict())

    found = {plan: train(2, plan) for plan in ("ep=2 zero=3", "tp=2", "cp=2", "pp=2")} | {"dp=1": train(1, "dp=1")}
    train(4, "pp=2 ep=2 schedule=dualpipe recompute", f"--checkpoints={tmp_path}/run", "--epochs=2")
    found["resumed"] = train(4, "ep=4 zero=3", f"--checkpoints={tmp_path}/run")
    (wanted,) = run(1, lambda rank: one_process(torch.load(tmp_path / "initial"), tokens), init=False)
    for case, weights in found.items():
        torch.testing.assert_close(weights, wanted, rtol=1e-4, atol=1e-5, msg=lambda m, c=case: f"{c}: {m}")


@pytest.mark.slow
def test_the_dry_run_accepts_fp8(tmp_path):
    write_records(tmp_path / "text", [bytes(range(10))] * 24)
    arguments = [f"--data={tmp_path}/text", f"--out={tmp_path}/model"]
    assert check(deepseek.__file__, arguments, "dp=2 ep=2 precision=fp8", None) == 0
