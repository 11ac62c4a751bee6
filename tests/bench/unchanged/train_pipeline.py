"""A pipeline whose stages have parameters of equal shapes, and whose last stage takes twice as long as the others."""

import time

import injection
import torch
import torch.distributed as dist
from injection import CHECKPOINTS, PLAN, RANK, WIDTH
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

MICRO_BATCHES = 2
IS_LAST = RANK == PLAN["ranks"] - 1


class Stage(torch.nn.Linear):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        time.sleep(PLAN["step_seconds"] / MICRO_BATCHES / (1 if IS_LAST else 2))
        return super().forward(inputs)


device = injection.start_process_group()
model = Stage(WIDTH, WIDTH, device=device)
optimizer = injection.optimizer_for(model)
schedule = ScheduleGPipe(PipelineStage(model, RANK, PLAN["ranks"], device), MICRO_BATCHES, torch.nn.MSELoss())
injection.record("first")
for step in range(1, PLAN["steps"] + 1):
    inputs = torch.randn(MICRO_BATCHES, WIDTH).to(device)
    schedule.step(*([inputs] if RANK == 0 else []), target=inputs if IS_LAST else None)
    optimizer.step()
    optimizer.zero_grad()
    if step % PLAN["checkpoint_interval"] == 0:
        torch.save([model.state_dict(), optimizer.state_dict()], CHECKPOINTS / f"stage-{RANK}.pt")
dist.barrier()
dist.destroy_process_group()
