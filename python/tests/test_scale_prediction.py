"""Multi-head latent attention, multi-token prediction and DualPipe, compared with one process."""

import threading
from functools import partial
from itertools import pairwise

import pytest
import torch
import torch.distributed.pipelining.schedules  # slow to import: once here instead of in every rank
from firefly import scale
from firefly.scale.overlap import Overlap
from harness import run
from scale_compare import sgd
from scale_latent import Predicts, case

PLANS = {
    2: ["dp=2", "zero=3 microbatch=2", "ep=2", "tp=2", "cp=2", "reproducible microbatch=2", "recompute zero=1"]
    + [f"pp=2 schedule={name}" for name in scale.plan.SCHEDULES],
    4: ["pp=2 ep=2", "pp=2 tp=2", "pp=2 zero=3 schedule=zero-bubble", "pp=2 cp=2 schedule=dualpipe", "pp=4"]
    + ["pp=2 ep=2 zero=3 recompute schedule=dualpipe", "pp=2 zero=1 schedule=dualpipe", "ep=2 tp=2"],
}


def test_a_prediction_block_after_the_layers():
    def body(rank):
        small = case(partial(Predicts, 1), 8)
        for plan in "ep=2 zero=3", "tp=2":
            small.check(plan)
        case(partial(Predicts, 2), 8).check("pp=2 schedule=zero-bubble microbatch=4")

    run(2, body)


def test_dualpipe_with_experts():
    """The passes take turns, and the result is that of one process."""

    def body(rank):
        threads, switch = [], Overlap.switch

        def counted(overlap):
            threads.append(threading.current_thread())
            switch(overlap)

        Overlap.switch = counted
        case(partial(Predicts, tied=True), 8).check("pp=2 ep=2 schedule=dualpipe microbatch=1")
        return sum(one is not other for one, other in pairwise(threads))

    assert max(run(4, body)) >= 8


def test_passes_take_turns_and_keep_their_random_numbers():
    def body(rank):
        overlap, order, drawn = Overlap(torch.device("cpu")), [], {}

        def steps(name, count, fails=False):
            torch.manual_seed(count)
            for _ in range(count):
                order.append(name)
                drawn.setdefault(name, []).append(torch.rand(()).item())
                overlap.switch()
            if fails:
                raise KeyError(name)

        for counts, wanted in ((2, 4), "BFBFBB"), ((3, 1), "BFFF"), ((0, 2), "BB"):
            order.clear(), drawn.clear()
            overlap.run(partial(steps, "F", counts[0]), partial(steps, "B", counts[1]))
            assert "".join(order) == wanted
            for name, values in drawn.items():
                torch.manual_seed(len(values))
                assert values == [torch.rand(()).item() for _ in values], name
        for failing in "FB":
            with pytest.raises(KeyError, match=failing):
                overlap.run(partial(steps, "F", 2, failing == "F"), partial(steps, "B", 3, failing == "B"))

    run(1, body, init=False)


@pytest.mark.slow
@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("ranks", PLANS)
def test_own_modules_under_every_plan(ranks, tied):
    def body(rank):
        for plan in PLANS[ranks]:
            case(partial(Predicts, tied=tied)).check(plan)

    run(ranks, body, watchdog=900)


@pytest.mark.slow
@pytest.mark.parametrize("ranks", PLANS)
def test_deepseek_v3_under_every_plan(ranks):
    import scale_families as families

    def body(rank):
        for plan in PLANS[ranks]:
            case(families.PredictingDeepseek, 24).check(plan)

    run(ranks, body, watchdog=900)


@pytest.mark.slow
@pytest.mark.parametrize("plans", [("pp=2 schedule=dualpipe", "zero=3"), ("pp=2", "pp=2 schedule=dualpipe")])
def test_borrowed_and_tied_parameters_resume_under_another_plan(plans, tmp_path):
    def train(plan, stop):
        each, running = case(partial(Predicts, tied=True)), scale.start(plan)
        torch.manual_seed(0)
        model, _ = running.shard(each.make(), sgd, **each.shard)
        for batch in running.batches(each.data, 8, shuffle=False, checkpoints=tmp_path):
            running.step(batch, clip=each.clip)
            if stop:
                running.stop()
        return running.steps, each.error(model)

    assert run(2, lambda rank: train(plans[0], stop=True))[0][0] == 1
    for steps, error in run(2, lambda rank: train(plans[1], stop=False)):
        assert steps == 2 and error < 1e-4
