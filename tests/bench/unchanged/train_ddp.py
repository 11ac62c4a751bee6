"""Plain DDP. Rank 0 alone evaluates and saves. With `--exit-signal-handler`, it saves at SIGTERM as Megatron-LM does."""

import signal
import sys

import injection
import torch
import torch.distributed as dist
from injection import CHECKPOINTS, PLAN

CHECKPOINT = CHECKPOINTS / "latest.pt"


class Training:
    def __init__(self) -> None:
        self.device = injection.start_process_group()
        self.model = injection.Model().to(self.device)
        self.optimizer = injection.optimizer_for(self.model)
        self.step = 0
        self.signals: list[int] = []
        if CHECKPOINT.exists():
            self.step, weights, optimizer_state = torch.load(CHECKPOINT, map_location="cpu")
            self.model.load_state_dict(weights)
            self.optimizer.load_state_dict(optimizer_state)

    def save(self) -> None:
        if dist.get_rank() == 0:
            partial = CHECKPOINT.with_suffix(".partial")
            torch.save([self.step, self.model.state_dict(), self.optimizer.state_dict()], partial)
            partial.rename(CHECKPOINT)

    @torch.no_grad()
    def evaluate(self) -> None:
        self.model.eval()
        for batch in injection.loader(is_training=False):
            self.model(**injection.to_device(batch, self.device))
        self.model.train()

    def any_rank_has_signal(self) -> bool:
        received = torch.zeros(dist.get_world_size(), device=self.device)
        dist.all_gather(list(received.split(1)), torch.tensor([float(len(self.signals))], device=self.device))
        return bool(received.any())

    def run(self, exits_on_signal: bool = False) -> None:
        if exits_on_signal:
            signal.signal(signal.SIGTERM, lambda number, _: self.signals.append(number))
        ddp = torch.nn.parallel.DistributedDataParallel(self.model)
        for batch in injection.loader(is_training=True):
            ddp(**injection.to_device(batch, self.device))["loss"].backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.step += 1
            if self.step % PLAN["evaluation_interval"] == 0 and dist.get_rank() == 0:
                self.evaluate()
            is_leaving = exits_on_signal and self.any_rank_has_signal()
            if self.step % PLAN["checkpoint_interval"] == 0 or is_leaving:
                self.save()
            if self.step == PLAN["steps"] or is_leaving:
                break
        dist.barrier()
        dist.destroy_process_group()


if __name__ == "__main__":
    Training().run(exits_on_signal="--exit-signal-handler" in sys.argv)
