"""firefly.scale on devices: every plan, reproducible runs, loss scaling and data loading."""

import cuda_standin as standin
import pytest
import torch
import torch.distributed as dist
from firefly import scale
from firefly.scale.watch import NotFinite
from gpu_harness import on_gpus
from scale_models import Transformer, adamw, loss, texts
from test_scale import SAME_SHAPE, TABLE, UNEVEN, compare
from torch import nn

BACKENDS = {
    "ffreduce": ("ffreduce", {}),
    "nccl": (None, {}),  # the default of scale.start
    "hybrid": (None, {"FIREFLY_INTRA_NODE": "nccl"}),
}


def train_as_one_process(backend, world, options, plans):
    name, variables = BACKENDS[backend]

    def body(rank):
        if standin.ACTIVE:
            standin.set_delays(rank, max_seconds=0.0002)
        compare(plans, SAME_SHAPE, **options)
        assert not standin.ACTIVE or (standin.contexts() == {rank} and standin.kernels() > 100)

    def environment(rank):
        return {**variables, "FIREFLY_NODE_ID": f"node{rank // 2}"}

    on_gpus(world, body, backend=name, environment=environment, watchdog=900)


@pytest.mark.parametrize(("backend", "plan"), [("ffreduce", "zero=3"), ("nccl", "dp=2")])
def test_a_plan_has_the_losses_and_gradients_of_one_process(backend, plan):
    train_as_one_process(backend, 2, {"blocks": (True,)}, [plan])


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize(("world", "options", "plans"), TABLE, ids=[plans[-1] for _, _, plans in TABLE])
def test_every_plan_has_the_losses_and_gradients_of_one_process(backend, world, options, plans):
    if backend == "hybrid" and world == 2:
        pytest.skip("on one node, the hybrid backend is NCCL")
    # Interleaved schedules need four layers on two ranks.
    blocks = (True, False) * (2 if "schedule" in plans[0] else 1)
    train_as_one_process(backend, world, {"blocks": blocks, **options}, plans)


@pytest.mark.slow
def test_uneven_batches_have_the_losses_and_gradients_of_one_process():
    on_gpus(2, lambda rank: compare(["dp=2", "zero=2 microbatch=2"], UNEVEN))


@pytest.mark.parametrize("plan", ["", pytest.param("zero=3", marks=pytest.mark.slow)])
@pytest.mark.slow
def test_reproducible_selects_ffreduce_and_gives_one_digest(plan):
    def body(rank):
        run = scale.start(f"reproducible microbatch=2 {plan}")
        run.shard(Transformer(dropout=0.1, blocks=(True,)), adamw, loss)
        for batch in run.batches(texts(8), 4):
            run.step(batch)
        return run.digest()

    def environment(rank):
        return {"FIREFLY_INTRA_NODE": "nccl"}

    digests = [digest for world in (1, 2) for digest in on_gpus(world, body, backend=None, environment=environment)]
    assert len(set(digests)) == 1


@pytest.mark.parametrize("plan", ["dp=2", "zero=3"])
@pytest.mark.slow
def test_grad_scaler_skips_the_step_of_a_fused_optimizer_after_an_overflow(plan):
    def body(rank):
        run = scale.start(plan)
        model, optimizer = run.shard(nn.Linear(4, 4), lambda params: torch.optim.AdamW(params, fused=True))
        scaler, steps = torch.amp.GradScaler(init_scale=4.0), []
        for factor in (1.0, float("inf") if rank else 1.0, 1.0):
            optimizer.zero_grad()
            scaler.scale(model(torch.ones(2, 4, device="cuda") + rank).sum() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
            steps.append(int(next(iter(optimizer.state.values()))["step"]))
        # The control: without the scaler, the same gradients stop the run.
        (model(torch.ones(2, 4, device="cuda") + rank).sum() * float("inf")).backward()
        with pytest.raises(NotFinite):
            optimizer.step()
        return steps, scaler.get_scale()

    assert on_gpus(2, body) == [([1, 1, 2], 2.0)] * 2


@pytest.mark.slow
def test_offload_keeps_the_optimizer_state_on_the_cpu():
    def body(rank):
        found = {}
        for plan in "zero=3", "zero=3 offload microbatch=1 recompute":
            run = scale.start(plan)
            _, optimizer = run.shard(Transformer(blocks=(True,)), adamw, loss)
            losses = [run.step(batch, clip=0.5).item() for batch in run.batches(texts(12), 4)]
            found[plan] = losses, {state["exp_avg"].to_local().device.type for state in optimizer.state.values()}
        return list(found.values())

    for (wanted, usual), (losses, offloaded) in on_gpus(2, body, backend=None):
        assert (usual, offloaded) == ({"cuda"}, {"cpu"})
        assert losses == pytest.approx(wanted, rel=1e-5)


def test_scalers_that_disagree_stop_the_run():
    def body(rank):
        run = scale.start("zero=3")
        _, optimizer = run.shard(nn.Linear(4, 4), lambda params: torch.optim.AdamW(params, fused=True))
        optimizer.found_inf = torch.tensor(float(rank), device="cuda")  # as GradScaler sets it
        with pytest.raises(NotFinite, match="overflow on only 1 of 2 ranks"):
            optimizer.step()

    on_gpus(2, body)


def test_pinned_batches_from_workers_reach_the_device():
    def body(rank):
        run = scale.start()
        if standin.ACTIVE:
            standin.set_delays(rank)
        batches = list(run.batches(torch.arange(40), 8, num_workers=1, pin_memory=True))
        assert all(batch.device == torch.device("cuda", torch.cuda.current_device()) for batch in batches)
        assert not standin.ACTIVE or standin.contexts() == {rank}
        dist.barrier()
        return torch.cat(batches).tolist()

    first, second = on_gpus(2, body)
    assert sorted(first + second) == list(range(40))
