"""Programs of test_probe_trainers.py: `probe_trainers.py TRAINER DIRECTORY`.

Two ranks train for 6 steps of 2 microbatches, and evaluate and save after step 4. Rank 1 is slow. Two new ranks then
resume from that checkpoint.
"""

import importlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

DELAY = 0.1
SAMPLES = [{"x": torch.full((4,), n / 10)} for n in range(24)]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(4, 8), nn.Linear(8, 4)

    def forward(self, x):
        time.sleep(DELAY / 2 * dist.get_rank() * self.training)
        return {"loss": self.second(self.first(x)).square().mean()}


def transformers(directory, resumes):
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        directory,
        use_cpu=True,
        ddp_backend="gloo",
        max_steps=6,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=2,
        eval_strategy="steps",
        eval_steps=4,
        save_steps=4,
        logging_steps=2,
        optim="sgd",
        report_to=[],
    )
    trainer = Trainer(Model(), arguments, train_dataset=SAMPLES, eval_dataset=SAMPLES)
    trainer.train(resume_from_checkpoint=str(directory / "checkpoint-4") if resumes else None)


def lightning(directory, resumes, *options):
    import lightning as pl

    pids = [None, None]
    dist.all_gather_object(pids, os.getpid())

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch):
            result = self.model(**batch)
            self.log("loss" if self.training else "val_loss", result["loss"], batch_size=1)
            if options == ("preempted",) and self.global_step == 2 and self.global_rank == 1 and pids:
                # Rank 0 is in its backward pass by then.
                time.sleep(1)
                while pids:
                    os.kill(pids.pop(), signal.SIGTERM)
            return result

        validation_step = training_step

        def on_train_end(self):
            if options == ("late",):
                os.kill(os.getpid(), signal.SIGTERM)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_steps=6,
        accumulate_grad_batches=1 if options else 2,
        val_check_interval=8,
        logger=False,
        callbacks=[pl.pytorch.callbacks.ModelCheckpoint(directory, "{step}", every_n_train_steps=4)],
    )
    if options:
        trainer.callbacks.append(pl.pytorch.callbacks.OnExceptionCheckpoint(directory))
    checkpoint = directory / "step=4.ckpt" if resumes else None
    trainer.fit(Module(), DataLoader(SAMPLES), DataLoader(SAMPLES), ckpt_path=checkpoint)
    assert trainer.received_sigterm == bool(options)


def deepspeed(directory, resumes, stage):
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    model = Model()
    groups = [{"params": list(layer.parameters())} for layer in (model.first, model.second)]
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": 2,
        "zero_optimization": {"stage": int(stage), "reduce_bucket_size": 1000, "allgather_bucket_size": 1000},
    }
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(groups), config=config)
    if resumes:
        engine.load_checkpoint(directory)
    batches = iter(DataLoader(SAMPLES))
    while engine.global_steps < 6:
        for _ in range(2):
            engine.backward(engine(**next(batches))["loss"])
            engine.step()
        if engine.global_steps == 4:
            engine.eval()
            with torch.no_grad():
                engine(**next(batches))
            engine.train()
            engine.save_checkpoint(directory)


def rank_main(rank, name, options, directory, resumes):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")
    dist.init_process_group("gloo", init_method=f"file://{directory}/store-{resumes}", rank=rank, world_size=2)
    globals()[name](directory / "checkpoints", resumes, *options)
    dist.barrier()


if __name__ == "__main__":
    name, *options = sys.argv[1].split("-")
    os.environ["DS_ACCELERATOR"] = "cpu"
    importlib.import_module("transformers.trainer" if name == "transformers" else name)
    for resumes in (False,) if options in (["preempted"], ["late"]) else (False, True):
        arguments = (name, options, Path(sys.argv[2]), resumes)
        torch.multiprocessing.start_processes(rank_main, arguments, nprocs=2, start_method="fork")
