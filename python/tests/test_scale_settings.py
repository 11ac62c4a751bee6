"""The settings `precision`, `recompute`, `offload` and `cp`: the results of one process, with less of something."""

from dataclasses import replace
from functools import partial

import firefly
import pytest
import torch
import torch.distributed.pipelining.schedules  # slow to import: once here instead of in every rank
from firefly import scale
from harness import OURS, run, since
from peak import peak
from scale_compare import Case, sgd
from scale_families import case, make
from scale_models import whole
from torch import nn
from torch.nn import functional


def blocks():
    return nn.Sequential(*(nn.Sequential(nn.Linear(8, 64), nn.GELU(), nn.Linear(64, 8)) for _ in range(6)))


def sequences(length):
    return list(zip(*torch.randn(2, 8, length, 8, generator=torch.Generator().manual_seed(1)), strict=True))


def peak_of_a_step(plan):
    running = scale.start(plan)
    running.shard(blocks(), sgd, functional.mse_loss)
    batch = torch.utils.data.default_collate(sequences(128))
    running.step(batch)
    return peak(lambda: running.step(batch))


def test_bf16_computes_like_autocast_and_keeps_f32_weights():
    def body(rank):
        autocast = Case(blocks, sequences(4), 4, functional.mse_loss)
        autocast.context = partial(torch.autocast, "cpu", torch.bfloat16)
        autocast.reference()
        autocast.context = partial(torch.autocast, "cpu", enabled=False)
        gathered, dtypes = {}, set()

        def observed(model):
            model[0][0].register_forward_hook(lambda module, inputs, output: dtypes.add(output.dtype))
            return model

        for plan in "dp=2", "zero=3 microbatch=1", "tp=2", "pp=2":
            _, model = autocast.check(f"precision=bf16 {plan}", tolerance=0.02, before=observed)
            assert {param.dtype for param in model.parameters()} == {torch.float32}
        autocast.check("precision=bf16 zero=2", tolerance=0.02, manual=True)
        assert dtypes == {torch.bfloat16}
        for plan in "zero=3", "zero=3 precision=bf16":
            running = scale.start(plan)
            running.shard(blocks(), sgd, functional.mse_loss)
            before = firefly.stats()["operations"]["allgather"]["bytes"]
            running.step(torch.utils.data.default_collate(sequences(4)))
            gathered[plan] = firefly.stats()["operations"]["allgather"]["bytes"] - before
        assert not (OURS and since(15)) or gathered["zero=3 precision=bf16"] < 0.55 * gathered["zero=3"]
        # An update of 0.001 to a weight of 1 is lost in bf16.
        for plan, wanted in ("", 1.0), ("precision=bf16", 0.999):
            running, layer = scale.start(plan), nn.Linear(1, 1, bias=False).bfloat16()
            nn.init.ones_(layer.weight)
            running.shard(layer, partial(torch.optim.SGD, lr=0.001), lambda output, _: output.mean())
            running.step((torch.ones(1, 1, dtype=torch.bfloat16), None))
            assert whole(layer.weight).item() == pytest.approx(wanted)

    run(2, body)


def test_recompute_and_cp_save_activation_memory():
    def body(rank):
        llama = case("Llama", training=False)
        for plan in "recompute", "recompute zero=3 microbatch=2", "recompute pp=2", "cp=2":
            llama.check(plan)
        usual = peak_of_a_step("")
        assert peak_of_a_step("recompute") < 0.5 * usual
        assert peak_of_a_step("cp=2") < 0.6 * usual
        normalised = nn.Sequential(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)))
        with pytest.raises(scale.PlanError, match="recompute does not fit 0.1: .* running statistics twice"):
            scale.start("recompute").shard(normalised, sgd)
        with pytest.raises(scale.PlanError, match="recompute does not fit Linear: it has no list of layers"):
            scale.start("recompute").shard(nn.Linear(4, 4), sgd)

    run(2, body)


@pytest.mark.parametrize("ranks", [1, 2])
def test_offload_takes_the_steps_of_one_process(ranks):
    def body(rank):
        _, model = Case(blocks, sequences(4), 4, functional.mse_loss, clip=0.1).check("zero=3 offload microbatch=1")
        # Without an accelerator all tensors are on the CPU, so only the policy shows the setting.
        assert all(param.offload_to_cpu for param in model[0]._get_fsdp_state()._fsdp_param_group.fsdp_params)

    run(ranks, body)


@pytest.mark.slow
def test_settings_combine_on_published_models():
    def body(rank):
        case("Mixtral").check("recompute ep=2 zero=3 offload")
        case("T5").check("recompute tp=2")
        llama = replace(case("Llama"), make=partial(make, "Llama", initializer_range=0.02))
        for plan in "zero=3 recompute", "cp=2":
            llama.check(f"precision=bf16 {plan}", tolerance=0.05)
        return [llama.train(f"precision=bf16 reproducible microbatch=2 {plan}")[0].digest() for plan in ("", "zero=3")]

    for replicated, sharded in run(2, body, watchdog=900):
        assert replicated == sharded
