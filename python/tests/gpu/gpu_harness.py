"""Ranks with a CUDA device each, on the stand-in or on GPUs."""

import os
from datetime import timedelta

import cuda_standin
import pytest
import torch
import torch._dynamo  # slow to import, and needed by DDP and optimizers: once here instead of in every rank
import torch.distributed as dist
from harness import run, store_client

if cuda_standin.ACTIVE:
    cuda_standin.load_kernels()

standin_only = pytest.mark.skipif(not cuda_standin.ACTIVE, reason="needs the controls of the CUDA stand-in")


def on_gpus(world, body, timeout=60.0, backend="ffreduce", environment=None, **options):
    """The results of `body(rank)`. Ranks share devices if there are too few.

    backend      None leaves `init_process_group` to the body
    environment  a function from the rank to its environment variables
    """
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def rank_body(rank):
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(store.port), TORCHELASTIC_USE_AGENT_STORE="True")
        os.environ.update(environment(rank) if environment else {})
        torch.cuda.set_device(rank % torch.cuda.device_count())
        if backend:
            limit = timedelta(seconds=timeout)
            dist.init_process_group(backend, store=store_client(store.port), rank=rank, world_size=world, timeout=limit)
        return body(rank)

    return run(world, rank_body, init=False, **options)


def filled(size, value, dtype=torch.float32):
    return torch.full((size,), value, dtype=dtype, device="cuda")


def values(tensor):
    """The distinct values of a tensor."""
    low, high = (value.item() for value in tensor.cpu().aminmax())
    return [low] if low == high else tensor.cpu().unique().tolist()
