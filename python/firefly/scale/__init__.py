"""Parallel training with ordinary modules, optimizers and `backward()`. A plan selects the parallelism.

    import firefly.scale as scale

    run = scale.start("dp=auto zero=3")                  # or FIREFLY_PLAN
    model, optimizer = run.shard(Net(), lambda params: AdamW(params, lr=3e-4))
    for batch in run.batches(dataset, 512):              # this rank's part of each batch of 512
        model(batch).loss.backward(); optimizer.step(); optimizer.zero_grad()

`run.step(batch)` can replace the loop body. It works under every plan, including pipelines. See docs/scale.md.
"""

from .plan import Plan, PlanError
from .run import Run, start
from .tracker import TensorBoard, Tracker, WandB

__all__ = ["Plan", "PlanError", "Run", "TensorBoard", "Tracker", "WandB", "start"]
