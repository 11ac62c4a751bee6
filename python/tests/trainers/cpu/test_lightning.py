"""Lightning's DDP strategy."""

import lightning
import torch
from comparison import CHECKPOINT_STEP, RANKS, STEPS, batch, compare, small_model


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = small_model()
        self.losses = []

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)

    def training_step(self, _):
        loss = self.layers(batch(self.global_step)).square().mean()
        self.log("loss", loss, sync_dist=True)
        self.losses.append(loss.item())
        return loss


def train(strategy, directory, resume):
    model = Model()
    checkpoints = lightning.pytorch.callbacks.ModelCheckpoint(directory, "{step}", save_top_k=-1)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=RANKS,
        strategy=strategy,
        max_steps=STEPS,
        callbacks=checkpoints,
        logger=False,
        enable_progress_bar=False,
    )
    # An epoch ends at the checkpoint.
    loader = torch.utils.data.DataLoader(torch.zeros(CHECKPOINT_STEP * RANKS))
    trainer.fit(model, loader, ckpt_path=directory / f"step={CHECKPOINT_STEP}.ckpt" if resume else None)
    return model.losses


def test_lightning(tmp_path):
    compare(train, {"ddp": "ddp"}, tmp_path)
