"""The share of a small Llama's step that firefly.scale spends on checking that the run equals one process.

    checks.py [--plans dp=2 zero=3] [--json FILE]

It counts the CPU time of each rank's main thread in 100 steps, which include one comparison of the replicas. The checks
include reading and weighing the terms of the loss. The all-reduce of its weights, which every step needs anyway, is
shown separately. So is the repeated trial, of which the share includes one in 2,000 steps, as in a long run.
"""

import argparse
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from common import table, write
from llama import SAMPLES, model_and_data
from turns import Ranks, serve

RANKS, FIRST_STEPS, STEPS, TRIAL_INTERVAL = 2, 2, 100, 2000


class Timer:
    """Adds up the CPU time of the functions that it wraps."""

    seconds = 0.0
    calls = 0
    is_running = False

    def wrap(self, owner: Any, name: str, sign: int = 1) -> None:
        function: Callable[..., Any] = getattr(owner, name)

        def timed(*args: Any, **kwargs: Any) -> Any:
            # A call from another wrapped function is counted there.
            if self.is_running and sign > 0:
                return function(*args, **kwargs)
            began, outer, self.is_running = (
                time.thread_time(),
                self.is_running,
                sign > 0,
            )
            try:
                return function(*args, **kwargs)
            finally:
                self.is_running, self.calls = outer, self.calls + 1
                self.seconds += sign * (time.thread_time() - began)

        vars(timed).update(vars(function))
        setattr(owner, name, timed)


def rank_main(plan: str) -> None:
    import torch
    from firefly import scale
    from firefly.scale.equality import EqualityChecks
    from firefly.scale.mixing import Mixing
    from firefly.scale.signatures import Signature
    from firefly.scale.trial import Trial
    from firefly.scale.weighting import Weighting, Weights

    timer, weights, trials = Timer(), Timer(), Timer()
    trials.wrap(Trial, "run")
    weights.wrap(Weighting, "sum")
    timer.wrap(Signature, "__init__")
    timer.wrap(Signature, "add")
    for name in (
        "_begin",
        "_end",
        "after_update",
        "after_batch",
        "after_loop",
        "_before_forward",
        "_after_forward",
    ):
        timer.wrap(EqualityChecks, name)
    timer.wrap(Weighting, "after_forward")
    timer.wrap(Weights, "weigh")
    for name in "__init__", "pause", "observed", "close":
        timer.wrap(Mixing, name)
    # firefly.scale wraps `backward`, and only the time between the two timers is its own.
    timer.wrap(torch.autograd, "backward", -1)
    scale.start(plan).shard(torch.nn.Linear(2, 2), torch.optim.SGD)
    timer.wrap(torch.autograd, "backward")

    def measure(loop: str) -> tuple[float, ...]:
        run, (model, data) = scale.start(plan), model_and_data(RANKS * SAMPLES)
        model, optimizer = run.shard(
            model, lambda params: torch.optim.AdamW(params, lr=1e-4)
        )
        timer.seconds = first = began = 0.0
        for batch in run.batches(data, len(data), epochs=FIRST_STEPS + STEPS):
            if run.steps == FIRST_STEPS:
                first, timer.seconds, weights.seconds, began = (
                    timer.seconds,
                    0.0,
                    0.0,
                    time.thread_time(),
                )
                trials.seconds = trials.calls = 0
            if loop == "run.step":
                run.step(batch)
            else:
                model(**batch).loss.backward()
                optimizer.step()
                optimizer.zero_grad()
        checks = (
            timer.seconds
            - trials.seconds
            - (0 if loop == "run.step" else weights.seconds)
        ) / STEPS
        step, trial = (
            (time.thread_time() - began - trials.seconds) / STEPS,
            trials.seconds / trials.calls,
        )
        return (
            first,
            checks + trial / TRIAL_INTERVAL,
            weights.seconds / STEPS,
            step,
            trial,
        )

    serve(measure)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--plans", nargs="+", default=["dp=2", "zero=3"])
    parser.add_argument("--json", type=Path)
    parser.add_argument("--rank-of", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank_of:
        return rank_main(args.rank_of)
    rows, result = [], {}
    for plan in args.plans:
        with closing(Ranks([__file__, "--rank-of", plan], RANKS)) as ranks:
            for loop in "run.step", "custom":
                seconds = result[f"{plan} {loop}"] = max(
                    ranks.measure(loop), key=lambda each: each[1]
                )
                rows.append(
                    [
                        plan,
                        loop,
                        *(f"{1000 * each:.2f}" for each in seconds),
                        f"{seconds[1] / seconds[3]:.2%}",
                    ]
                )
    columns = [
        "plan",
        "loop",
        "first checks, ms",
        "checks, ms",
        "all-reduce, ms",
        "step, ms",
        "later trial, ms",
    ]
    table("CPU time per step of a small Llama", [*columns, "checks (target 1 %)"], rows)
    write(args.json, {"seconds": result})


if __name__ == "__main__":
    main()
