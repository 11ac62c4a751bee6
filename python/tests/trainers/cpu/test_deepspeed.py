"""DeepSpeed's ZeRO stages on its CPU accelerator."""

import deepspeed
import torch
from comparison import CHECKPOINT_STEP, batch, compare, small_model, steps

# Only inference uses this operator, and DeepSpeed would compile it at each start.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False

BF16 = {"bf16": {"enabled": True}}
# By default, stage 3 does not shard parameters as small as these.
STAGE_3 = {"stage": 3, "stage3_param_persistence_threshold": 0}
CONFIGURATIONS = {
    "zero-0": ({"stage": 0}, {}),
    "zero-1": ({"stage": 1}, {}),
    "zero-2": ({"stage": 2}, {}),
    "zero-3": (STAGE_3, {}),
    "zero-2-bf16": ({"stage": 2}, BF16),
    "zero-3-bf16": (STAGE_3, BF16),
    "zero-2-overlap": ({"stage": 2, "overlap_comm": True}, {}),
    "zero-3-hpz": ({**STAGE_3, "zero_hpz_partition_size": 2}, {}),
}


def train(configuration, directory, resume):
    zero, precision = configuration
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "optimizer": {"type": "Adam", "params": {"lr": 0.01, "torch_adam": True}},
        # The default buckets take gigabytes.
        "zero_optimization": {"reduce_bucket_size": 1000, "allgather_bucket_size": 1000, **zero},
        **precision,
    }
    model = small_model()
    engine, *_ = deepspeed.initialize(model=model, model_parameters=model.parameters(), config=config)
    if resume:
        engine.load_checkpoint(directory)
    losses = []
    for step in steps(resume):
        loss = engine(batch(step).to(torch.bfloat16 if precision else torch.float32)).float().square().mean()
        engine.backward(loss)
        engine.step()
        losses.append(loss.item())
        if step == CHECKPOINT_STEP:
            engine.save_checkpoint(directory)
    torch.distributed.barrier()
    return losses


def test_deepspeed(tmp_path):
    compare(train, CONFIGURATIONS, tmp_path)
