"""The memory and the threads of the backend end at the right time. `make asan` runs these under AddressSanitizer."""

import os
import subprocess
import sys
from pathlib import Path

import firefly
import pytest
import torch
import torch.distributed as dist
from harness import BACKEND, OURS, run

pytestmark = pytest.mark.skipif(not OURS, reason="tests the internals of ffreduce")

MIB = 1 << 20


def test_an_operation_keeps_its_memory_when_the_tensor_gets_other_memory() -> None:
    def body(rank: int) -> None:
        gate = dist.new_group()
        # So large that freeing it unmaps it.
        tensor = torch.ones(9 * MIB)
        if rank == 0:
            work = dist.all_reduce(tensor, async_op=True)
            tensor.data = torch.empty(0)
            dist.barrier(gate)
            work.wait()
        else:
            dist.barrier(gate)
            dist.all_reduce(tensor)
            assert tensor.min() == tensor.max() == 2

    run(2, body)


def test_memory_is_tracked_for_rdma_exactly_as_long_as_it_exists() -> None:
    def body(rank: int) -> None:
        os.environ["FIREFLY_NODE_ID"] = f"node{rank}"
        group = dist.new_group()

        def tracked_mib(*tensors: torch.Tensor) -> float:
            for tensor in tensors:
                dist.all_reduce(tensor, group=group)
            return firefly.stats(group)["tracked_bytes"] / MIB

        bucket = torch.ones(MIB // 2)
        dist.all_reduce(bucket)
        assert tracked_mib() == 0, "a group on one node registers nothing"
        assert tracked_mib(bucket[: MIB // 4], bucket) == 2
        assert tracked_mib(torch.from_numpy(bucket.clone().numpy()), bucket.clone().share_memory_()) == 2
        # As FSDP frees its parameters: the storage object stays.
        bucket.untyped_storage().resize_(0)
        assert tracked_mib() == 0
        bucket.untyped_storage().resize_(2 * MIB)
        assert tracked_mib(bucket.fill_(1)) == 2
        bucket.share_memory_()
        assert tracked_mib() == 0
        # Copy-on-write accepts only plain allocations.
        other = torch.ones(MIB // 4)
        assert tracked_mib(other) == 1
        assert torch._lazy_clone(other).sum() == MIB // 2

    run(2, body)


ENDLESS_CALLBACK = """
import os, sys, threading, time, torch, torch.distributed as dist
rank = int(os.fork() == 0)
dist.init_process_group(sys.argv[1], init_method=f"file://{sys.argv[2]}", rank=rank, world_size=2)
gate, started = dist.new_group(), threading.Event()
def endless(_):
    started.set()
    while True:
        time.sleep(0.001)
if rank == 0:
    dist.all_reduce(torch.ones(4), async_op=True).get_future().then(endless)
dist.barrier(gate)
if rank == 1:
    dist.all_reduce(torch.ones(4))
    os._exit(0)
started.wait()
"""


@pytest.mark.slow
def test_a_callback_that_is_still_running_does_not_abort_the_exit(tmp_path: Path) -> None:
    command = [sys.executable, "-c", ENDLESS_CALLBACK, BACKEND, str(tmp_path / "store")]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    assert ended.returncode == 0, ended.stderr
