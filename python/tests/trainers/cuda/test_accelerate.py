"""Accelerate's FSDP2 with sharded checkpoints."""

import torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin
from comparison import CHECKPOINT_STEP, batch, compare, small_model, steps


def train(reshard, directory, resume):
    plugin = FullyShardedDataParallelPlugin(
        fsdp_version=2,
        reshard_after_forward=reshard,
        auto_wrap_policy="size_based_wrap",
        min_num_params=100,
        state_dict_type="SHARDED_STATE_DICT",
    )
    accelerator = Accelerator(fsdp_plugin=plugin)
    model = small_model()
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.01))
    assert isinstance(model, torch.distributed.fsdp.FSDPModule)
    if resume:
        accelerator.load_state(directory)
    losses = []
    for step in steps(resume):
        loss = model(batch(step).to(accelerator.device)).square().mean()
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(accelerator.reduce(loss.detach(), "mean").item())
        if step == CHECKPOINT_STEP:
            accelerator.save_state(directory)
    return losses


def test_accelerate(tmp_path, monkeypatch):
    monkeypatch.setenv("ACCELERATE_USE_FSDP", "true")
    compare(train, {"fsdp2": True}, tmp_path)
