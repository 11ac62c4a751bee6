"""Lightning on two nodes. It trains until it is requeued, and stops once it has resumed from its checkpoint."""

# mypy: disable-error-code="import-not-found"
import os
import time
from pathlib import Path

import lightning
import torch


class Model(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01)

    def on_train_start(self) -> None:
        if os.environ.get("SLURM_RESTART_COUNT", "0") != "0":
            Path(f"resumed-{self.global_rank}").write_text(str(self.global_step))
            self.trainer.should_stop = True

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        return self.layer(batch).square().mean()

    def on_train_batch_end(self, *_: object) -> None:
        if self.global_step == 3:
            Path(f"training-{self.global_rank}").touch()
        # Lightning saves in its signal handler. A signal during a collective would make the ranks disagree on the order.
        while self.global_step == 3 and not self.trainer.should_stop:
            time.sleep(0.2)


if __name__ == "__main__":
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=1,
        num_nodes=2,
        max_epochs=-1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(100, 1)))  # type: ignore[arg-type]
