"""A plain PyTorch trainer with DistributedDataParallel, Gloo and its own checkpoints: ddp.py RECORD-FILE"""

import hashlib
import os
import socket
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

STEPS = 400
STEP_SECONDS = 1
CHECKPOINT_INTERVAL_SECONDS = 3
# Without this file, the remaining steps take no time.
SLOW_STEPS = Path("/records/slow-steps")


def main() -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9)
    first, saved_at = 0, 0.0
    if Path("checkpoint.pt").exists():
        first, weights, momentum = torch.load("checkpoint.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(momentum)
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    for step in range(first + 1, STEPS + 1):
        batch = torch.randn(8, 64, generator=torch.Generator().manual_seed(rank * STEPS + step))
        optimizer.zero_grad()
        (parallel(batch) - batch[:, :1]).square().mean().backward()
        optimizer.step()
        if rank == 0 and time.monotonic() > saved_at + CHECKPOINT_INTERVAL_SECONDS:
            torch.save((step, model.state_dict(), optimizer.state_dict()), "checkpoint.partial")
            os.replace("checkpoint.partial", "checkpoint.pt")
            saved_at = time.monotonic()
            with open(sys.argv[1], "a") as records:
                records.write(f"saved {rank} {step} {socket.gethostname()} {saved_at}\n")
        if SLOW_STEPS.exists():
            time.sleep(STEP_SECONDS)
    digest = hashlib.sha256(repr([each.tolist() for each in model.parameters()]).encode())
    Path(f"result-{rank}").write_text(f"{digest.hexdigest()}\n")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
