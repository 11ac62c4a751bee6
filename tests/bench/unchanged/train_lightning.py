"""Lightning's DDP strategy. SIGTERM raises an exception, at which `OnExceptionCheckpoint` saves."""

# mypy: disable-error-code="import-not-found"
import injection
import lightning
import torch
from injection import CHECKPOINTS, PLAN
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint


class Module(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = injection.Model()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return injection.optimizer_for(self)

    def training_step(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        return self.model(**batch)["loss"]

    def validation_step(self, batch: dict[str, torch.Tensor]) -> None:
        self.model(**batch)


callbacks = [ModelCheckpoint(CHECKPOINTS, every_n_train_steps=PLAN["checkpoint_interval"])]
if PLAN["preemption_step"]:
    callbacks.append(OnExceptionCheckpoint(CHECKPOINTS))
trainer = lightning.Trainer(
    accelerator="cuda" if injection.ON_GPU else "cpu",
    devices=PLAN["ranks"],
    strategy="ddp",
    max_steps=PLAN["steps"],
    val_check_interval=PLAN["evaluation_interval"],
    check_val_every_n_epoch=None,
    num_sanity_val_steps=0,
    callbacks=callbacks,
    default_root_dir=CHECKPOINTS,
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
newest = max(CHECKPOINTS.glob("*.ckpt"), key=lambda path: path.stat().st_mtime, default=None)
trainer.fit(Module(), injection.loader(is_training=True), injection.loader(is_training=False), ckpt_path=newest)
