"""DeepSeek's DualPipe in its V-shaped form, with the action order of torch's `ScheduleDualPipeV`."""

from types import SimpleNamespace
from typing import Any

from torch.distributed.pipelining import ScheduleDualPipeV

from .overlap import Overlap
from .schedule import Action, Schedule

__all__ = ["dualpipe", "run_pair"]


def dualpipe(ranks: int, microbatches: int) -> Schedule:
    """Rank r has the stages r and 2 * ranks - 1 - r. If the three passes cost the same, the idle time is a third of
    1F1B's or less. A rank holds the activations of 2 * ranks + 1 stages, which are half as large as those of 1F1B."""
    # torch needs a microbatch for each stage. Leaving out the surplus ones cannot make a rank wait for more.
    sizes: Any = SimpleNamespace(pp_group_size=ranks, _n_microbatches=max(microbatches, 2 * ranks))
    actions: list[list[Action]] = [[] for _ in range(ranks)]
    paired = set()
    for rank in range(ranks):
        steps: list[Any] = ScheduleDualPipeV._calculate_single_rank_operations(sizes, rank)
        for step in steps:
            some = [
                Action(each.computation_type.value, each.stage_index, each.microbatch_index)
                for each in step.sub_actions or [step]
                if each.microbatch_index < microbatches
            ]
            actions[rank] += some
            paired.update(some[:-1])
    return Schedule(tuple(map(tuple, actions)), 2 * ranks, microbatches, frozenset(paired))


def run_pair(overlap: Overlap, pair: Any, context: Any) -> None:
    """Runs a forward pass and a backward pass in turns. torch's runtime would run them one after the other."""
    runtime = context.schedule_ref
    stages = {stage.stage_index: stage for stage in runtime._stages}

    def begin(action: Any, receives: dict[tuple[int, int], list[Any]]) -> tuple[Any, int]:
        runtime._assert_unsharded(stages[action.stage_index])
        for work in receives.pop((action.stage_index, action.microbatch_index), ()):
            work.wait()
        return stages[action.stage_index], action.microbatch_index

    def forward() -> None:
        stage, at = begin(pair.sub_actions[0], runtime.fwd_recv_ops)
        output = stage.forward_one_chunk(at, context.arg_mbs[at], context.kwarg_mbs[at], save_forward_output=False)
        runtime._maybe_compute_loss(stage, output, context.target_mbs, at)
        if following := stages.get(stage.stage_index + 1):
            following.set_local_fwd_input(output, at)

    def backward() -> None:
        stage, at = begin(pair.sub_actions[1], runtime.bwd_recv_ops)
        runtime.backward_counter[stage.stage_index] += 1
        last = runtime.backward_counter[stage.stage_index] == runtime._n_microbatches
        stage.backward_one_chunk(at, loss=runtime._maybe_get_loss(stage, at), full_backward=True, last_backward=last)
        if previous := stages.get(stage.stage_index - 1):
            previous.set_local_bwd_input(stage.get_local_bwd_output(at), at)

    overlap.run(forward, backward)
