"""DeepSpeed with ZeRO stage 2."""

# mypy: disable-error-code="import-not-found"
import deepspeed
import injection
import torch
from injection import CHECKPOINTS, PLAN

# Only inference uses this operator, and DeepSpeed would compile it at each start.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False

device = injection.start_process_group()
model = injection.Model()
config = {
    "train_micro_batch_size_per_gpu": 1,
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000},
}
engine, *_ = deepspeed.initialize(model=model, optimizer=injection.optimizer_for(model), config=config)
if (CHECKPOINTS / "latest").exists():
    engine.load_checkpoint(CHECKPOINTS)
for batch in injection.loader(is_training=True):
    engine.backward(engine(**injection.to_device(batch, device))["loss"])
    engine.step()
    if engine.global_steps % PLAN["evaluation_interval"] == 0:
        engine.eval()
        with torch.no_grad():
            for held_out in injection.loader(is_training=False):
                engine(**injection.to_device(held_out, device))
        engine.train()
    if engine.global_steps % PLAN["checkpoint_interval"] == 0:
        engine.save_checkpoint(CHECKPOINTS)
    if engine.global_steps == PLAN["steps"]:
        break
torch.distributed.destroy_process_group()
