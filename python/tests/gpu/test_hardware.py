"""What only a real GPU shows: its kernels, its profiler and graph capture."""

import time

import cuda_standin
import pytest
import torch
import torch.distributed as dist
from gpu_harness import on_gpus
from harness import OURS, error_of
from test_device import SIZES, ddp_trains_as_on_the_cpu

pytestmark = [
    pytest.mark.skipif(not OURS, reason="these are ffreduce's promises"),
    pytest.mark.skipif(cuda_standin.ACTIVE, reason="needs a real GPU"),
]


def test_results_are_ordered_behind_slow_kernels_and_before_later_ones():
    def body(rank):
        square = torch.randn(4096, 4096, device="cuda")
        for number in range(20):
            tensor = torch.zeros(SIZES[number % 3], device="cuda")
            for _ in range(10):
                square = (square @ square).clamp(-1, 1)
            tensor += rank + 1.0 + 0.0 * square[0, 0].nan_to_num()
            work = dist.all_reduce(tensor, async_op=True)
            work.wait()
            tensor *= 2.0
            assert tensor.unique().tolist() == [6.0]

    on_gpus(2, body)


def test_the_gpu_copies_and_runs_no_kernel():
    def body(rank):
        tensor = torch.ones(SIZES[2], device="cuda")
        dist.all_reduce(tensor)
        torch.cuda.synchronize()
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as profile:
            dist.all_reduce(tensor)
            torch.cuda.synchronize()
        return sorted({event.name.split()[0] for event in profile.events() if event.device_type.name == "CUDA"})

    for names in on_gpus(2, body):
        assert names == ["Memcpy"], names


def test_ddp_trains_on_the_gpu_as_on_the_cpu():
    on_gpus(2, lambda rank: ddp_trains_as_on_the_cpu(rank, "cuda", hidden=2048, steps=5, rtol=1e-3, atol=1e-4))


def test_a_graph_capture_is_refused():
    def body(rank):
        tensor = torch.ones(10, device="cuda")

        def captured():
            with torch.cuda.graph(torch.cuda.CUDAGraph()):
                dist.all_reduce(tensor)

        error = error_of(captured)
        dist.all_reduce(tensor)
        return error[:2], tensor[0].item()

    for (kind, message), value in on_gpus(2, body):
        assert kind == "NotImplementedError" and "captured into a graph" in message
        assert value == 2.0


def test_memory_comes_back():
    def body(rank):
        def used():
            time.sleep(0.1)  # the last copy's memory goes when the group's thread has seen its end
            torch.cuda.synchronize()
            return torch.cuda.memory_allocated()

        dist.all_reduce(torch.ones(SIZES[2], device="cuda"))
        before = used()
        for _ in range(20):
            dist.all_reduce(torch.ones(SIZES[2], device="cuda"), async_op=True).wait()
        return before, used()

    for before, after in on_gpus(2, body):
        assert after == before
