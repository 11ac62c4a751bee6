"""Collectives on devices complete, use no extra memory, and touch no other device."""

import time
from datetime import timedelta

import cuda_standin as standin
import torch
import torch.distributed as dist
from gpu_harness import filled, on_gpus, standin_only, values
from torch import nn
from torch.distributed.fsdp import fully_shard

MIB = 1 << 20


class Layer(nn.Module):
    """1 MiB of parameters and almost no computation."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(MIB // 4))

    def forward(self, x):
        return x * self.weight[:16]


def sharded(layers):
    model = nn.Sequential(*(Layer() for _ in range(layers))).cuda()
    for layer in model:
        fully_shard(layer)
    return fully_shard(model)


def test_consecutive_broadcasts_complete():
    """A rank that is not the root has no input, so its copies are ready before the device reaches the operation."""

    def body(rank):
        first, second = filled(1000, rank + 1.0), filled(1000, rank + 5.0)
        for _ in range(100):
            dist.broadcast(first, 0)
            dist.broadcast(second, 0)
            torch.cuda.synchronize()
            time.sleep(0.002 * rank)
        return values(first), values(second)

    assert on_gpus(2, body) == [([1.0], [5.0])] * 2


def test_the_first_launch_of_a_kernel_after_a_collective_completes():
    """CUDA loads the kernel only when the device is idle, and blocks all copies meanwhile."""

    def body(rank):
        tensor = filled(1000, 1.0)
        dist.all_reduce(tensor)
        time.sleep(0.1 * rank)
        dist.all_reduce(tensor)
        tensor /= 2
        return values(tensor)

    assert on_gpus(2, body, timeout=20) == [[2.0]] * 2


def test_more_kernels_than_the_launch_queue_holds_follow_a_collective():
    def body(rank):
        tensor = filled(10, 0.0).add_(1)
        dist.all_reduce(tensor)
        time.sleep(0.3 * rank)
        dist.all_reduce(tensor)
        for _ in range(1100):
            tensor.add_(1)
        return values(tensor)

    assert on_gpus(2, body, timeout=20) == [[1104.0]] * 2


@standin_only
def test_there_may_be_more_groups_than_torch_has_streams():
    def body(rank):
        groups = [dist.new_group(timeout=timedelta(seconds=20)) for _ in range(17)]
        small, large = filled(1000, 0.0), filled(6 * MIB, 1.0)
        for group in groups:
            dist.all_reduce(small, group=group)
            torch.cuda.synchronize()
        standin.keep_busy(0.2)
        dist.all_reduce(large, group=groups[0])
        dist.all_reduce(small, group=groups[16])
        return values(large)

    assert on_gpus(2, body) == [[2.0]] * 2


@standin_only
def test_a_blocked_stream_does_not_delay_other_groups():
    """The blocked stream stands for an NCCL kernel that waits for a peer, which in turn waits for the other group."""

    def body(rank):
        groups = [dist.new_group(timeout=timedelta(seconds=20)) for _ in range(17)]
        blocked, free = filled(1000, 1.0), filled(1000, 1.0)
        torch.cuda.synchronize()
        stream = torch.cuda.Stream()
        with standin.held(stream):
            with torch.cuda.stream(stream):
                work = dist.all_reduce(blocked, group=groups[0], async_op=True)
            for group in groups[1:]:
                dist.all_reduce(free, dist.ReduceOp.MAX, group=group)
        work.wait()
        return values(blocked), values(free)

    assert on_gpus(2, body) == [([2.0], [1.0])] * 2


def test_asynchronous_collectives_of_a_group_see_earlier_results_as_with_nccl():
    def body(rank):
        whole, part = filled(2000, rank + 1.0), filled(1000, 0.0)
        works = [dist.all_reduce(whole, async_op=True) for _ in range(2)]
        works.append(dist.reduce_scatter_tensor(part, whole, async_op=True))
        works.append(dist.all_to_all_single(whole[:1000], part, async_op=True))
        works.append(dist.all_reduce(whole[:1000], async_op=True))
        for work in works:
            work.wait()
        return values(part), values(whole[:1000]), values(whole[1000:])

    assert on_gpus(2, body) == [([12.0], [24.0], [6.0])] * 2


@standin_only
def test_fsdp2_needs_no_more_memory_when_the_device_lags():
    def body(rank):
        model, x = sharded(12), filled(16, 1.0)

        def peak_of_a_step(lag):
            model.zero_grad()
            torch.cuda.synchronize()
            torch.cuda.reset_peak_memory_stats()
            standin.keep_busy(lag)
            model(x).backward(x)
            torch.cuda.synchronize()
            return torch.cuda.max_memory_allocated()

        peaks = [peak_of_a_step(lag) for lag in (0, 0, 0.5)]
        assert model[0].weight.grad.full_tensor()[:17].tolist() == [1.0] * 16 + [0.0]
        return max(peaks)

    # Shards of parameters and gradients are 12 MiB. A few layers are unsharded at a time, not all 12.
    assert max(on_gpus(2, body)) < 20 * MIB


@standin_only
def test_a_rank_has_a_context_only_on_its_own_device():
    def body(rank):
        group, tensor = dist.new_group(), filled(1000, 1.0)
        dist.all_reduce(tensor, group=group)
        dist.all_to_all_single(torch.empty_like(tensor), tensor, group=group)
        dist.all_reduce(tensor, async_op=True).get_future().then(lambda done: done.value()[0].neg_()).wait()
        dist.barrier()
        dist.destroy_process_group()
        del group
        return standin.contexts()

    assert on_gpus(2, body) == [{0}, {1}]
