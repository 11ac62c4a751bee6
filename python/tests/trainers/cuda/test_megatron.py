"""megatron-core's GPT with tensor, pipeline and data parallelism, and its distributed checkpoints."""

import multiprocessing
import os

import torch
import torch.distributed as dist
from comparison import CHECKPOINT_STEP, RANKS, compare, steps

# megatron-core 0.16 reads this name at import, and torch 2.16 no longer has it.
if not hasattr(torch.jit, "script"):
    torch.jit.script = lambda function: function

from megatron.core import dist_checkpointing, parallel_state
from megatron.core.dist_checkpointing.strategies import filesystem_async
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed
from megatron.core.transformer import TransformerConfig

VOCABULARY, LENGTH, MICRO_BATCH, MICRO_BATCHES = 32, 8, 2, 2
CONFIGURATIONS = {
    "tp": ({"tensor_model_parallel_size": RANKS}, False),
    "pp": ({"pipeline_model_parallel_size": RANKS}, False),
    "dp": ({}, False),
    "dp-distributed-optimizer": ({}, True),
}


def build(parallelism, sharded):
    if not dist.is_initialized():
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        dist.init_process_group("nccl")
    parallel_state.destroy_model_parallel()
    parallel_state.initialize_model_parallel(**parallelism)
    torch.manual_seed(0)
    model_parallel_cuda_manual_seed(0)
    config = TransformerConfig(
        num_layers=2,
        hidden_size=16,
        num_attention_heads=2,
        hidden_dropout=0,
        attention_dropout=0,
        use_cpu_initialization=True,
        pipeline_dtype=torch.float32,
        finalize_model_grads_func=finalize_model_grads,
        **parallelism,
    )
    first, last = parallel_state.is_pipeline_first_stage(), parallel_state.is_pipeline_last_stage()
    gpt = GPTModel(config, get_gpt_layer_local_spec(), VOCABULARY, LENGTH, pre_process=first, post_process=last).cuda()
    ddp_config = DistributedDataParallelConfig(use_distributed_optimizer=sharded, overlap_grad_reduce=sharded)
    model = DistributedDataParallel(config, ddp_config, gpt)
    config.no_sync_func = model.no_sync
    return model, get_megatron_optimizer(OptimizerConfig(lr=0.01, use_distributed_optimizer=sharded), [model])


def forward(batches, model):
    tokens = next(batches).cuda()
    positions = torch.arange(LENGTH).expand(MICRO_BATCH, -1).cuda()
    mask = torch.ones(1, 1, LENGTH, LENGTH, dtype=torch.bool).triu(1).cuda()
    output = model(tokens[:, :-1], positions, mask, labels=tokens[:, 1:])
    return output, lambda losses: (losses.mean(), {"loss": losses.mean().item()})


def sharded_state(model, optimizer, is_loading):
    weights = model.module.sharded_state_dict()
    metadata = {"distrib_optim_sharding_type": "dp_reshardable"}
    return {
        "model": weights,
        "optimizer": optimizer.sharded_state_dict(weights, is_loading=is_loading, metadata=metadata),
    }


def run_step(model, optimizer, step):
    generator = torch.Generator().manual_seed(step * RANKS + parallel_state.get_data_parallel_rank())
    model.zero_grad_buffer()
    optimizer.zero_grad()
    results = get_forward_backward_func()(
        forward_step_func=forward,
        data_iterator=iter(torch.randint(VOCABULARY, (MICRO_BATCHES, MICRO_BATCH, LENGTH + 1), generator=generator)),
        model=model,
        num_microbatches=MICRO_BATCHES,
        seq_length=LENGTH,
        micro_batch_size=MICRO_BATCH,
        forward_only=False,
    )
    optimizer.step()
    return sum(result["loss"] for result in results)


def train(configuration, directory, resume):
    model, optimizer = build(*configuration)
    if resume:
        # Without Transformer Engine, the distributed optimizer needs a state to load into, and keeps its step count.
        for _ in range(CHECKPOINT_STEP):
            run_step(model, optimizer, 0)
        state = dist_checkpointing.load(sharded_state(model, optimizer, is_loading=True), str(directory))
        model.module.load_state_dict(state["model"])
        with torch.no_grad():
            optimizer.load_state_dict(state["optimizer"])
        # It also gives all parameters one tensor as their step count, which torch's Adam would increment for each.
        for adam_state in optimizer.optimizer.state.values():
            adam_state["step"] = adam_state["step"].clone()
    losses = []
    for step in steps(resume):
        losses.append(run_step(model, optimizer, step))
        if step == CHECKPOINT_STEP:
            dist_checkpointing.save(sharded_state(model, optimizer, is_loading=False), str(directory))
    return losses


def test_megatron(tmp_path, monkeypatch):
    # Its checkpoint writer would start a server that imports torch again, and that outlives a forked rank.
    with multiprocessing.get_context("fork").Manager() as manager:
        queues = [manager.Queue() for _ in range(RANKS)]
        monkeypatch.setattr(filesystem_async, "_get_write_results_queue", lambda: queues[dist.get_rank()])
        compare(train, CONFIGURATIONS, tmp_path, extra_steps=CHECKPOINT_STEP)
