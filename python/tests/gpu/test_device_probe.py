"""The probe on a device, where a wait for other ranks blocks a stream and not the host."""

import os
import sys
import time

import cuda_standin as standin
import probed
import pytest
import torch
import torch.distributed as dist
from gpu_harness import on_gpus, standin_only
from probed import UNKNOWN, own_time, status
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.nn.parallel import DistributedDataParallel

pytestmark = standin_only
DELAY = 0.1


def fsdp(model):
    for layer in model:
        fully_shard(layer)
    return fully_shard(model)


def step(model, optimizer, factor=1.0):
    (model(torch.ones(2, 4, device="cuda")).sum() * factor).backward()
    optimizer.step()
    optimizer.zero_grad()


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("backend", "parallel", "late"),
    [
        ("nccl", DistributedDataParallel, "device"),
        ("nccl", fsdp, "host"),
        slow("nccl", DistributedDataParallel, "host"),
        slow("nccl", fsdp, "device"),
        slow("nccl", FullyShardedDataParallel, "device"),
        slow("ffreduce", DistributedDataParallel, "device"),
        slow("ffreduce", DistributedDataParallel, "host"),
        slow("ffreduce", fsdp, "device"),
        slow("ffreduce", fsdp, "host"),
    ],
)
def test_the_others_wait_for_a_slow_rank(tmp_path, backend, parallel, late):
    def body(rank):
        probed.activate(tmp_path)
        dist.init_process_group(backend)
        layers = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)).cuda()
        delay = standin.keep_busy if late == "device" else time.sleep
        layers[1].register_forward_hook(lambda *_: delay(DELAY * rank))
        model = parallel(layers)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)
        for number in range(10):
            step(model, optimizer)
            if number % 3 == 2:
                torch.cuda.synchronize()
        return status()

    fast, slower = on_gpus(2, body, backend=None)
    assert fast.flags == probed.IS_DEVICE_TIMED and fast.workload == slower.workload and len(fast.samples) >= 9
    assert own_time(slower) - own_time(fast) > DELAY / 3


@pytest.mark.slow
@pytest.mark.parametrize("nccl2", "01")
def test_a_slow_device_is_timed_in_a_deep_model(tmp_path, nccl2):
    def body(rank):
        os.environ["TORCH_DIST_USE_NCCL2"] = nccl2
        probed.activate(tmp_path)
        dist.init_process_group("nccl")
        layers = nn.Sequential(*(nn.Linear(4, 4) for _ in range(32))).cuda()
        layers[16].register_forward_hook(lambda *_: standin.keep_busy(20 * DELAY * rank))
        model = fsdp(layers)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)
        for _ in range(10):
            step(model, optimizer)
            torch.cuda.synchronize()
        return [(sample.total - sample.wait) / 1e6 for sample in status().samples if sample.wait != UNKNOWN]

    fast, slower = on_gpus(2, body, backend=None)
    assert len(fast) == len(slower) == 2 and min(slower) - min(fast) > 5 * DELAY


@pytest.mark.slow
@pytest.mark.parametrize("nccl2", "01")
def test_only_an_unfinished_batch_of_messages_is_incomplete(tmp_path, nccl2):
    def body(rank):
        os.environ["TORCH_DIST_USE_NCCL2"] = nccl2
        probed.activate(tmp_path)
        dist.init_process_group("nccl")
        seen = None
        for batch in range(3):
            if (rank, batch) == (1, 2):
                pids = [path.stem for path in tmp_path.glob("*.probe")]
                seen = [probed.await_status(lambda s: s.details.get("groups"), pid=pid) for pid in pids]
            calls = [dist.P2POp(call, torch.ones(4, device="cuda"), 1 - rank) for call in (dist.isend, dist.irecv)]
            for work in dist.batch_isend_irecv(calls):
                work.wait()
            torch.cuda.synchronize()
        return seen

    groups = {result.rank: result.details["groups"][0] for result in on_gpus(2, body, backend=None)[1]}
    assert [groups[rank]["enqueued"] > groups[rank]["completed"] for rank in (0, 1)] == [True, False], groups


def test_a_non_finite_loss_is_found_without_waiting_for_the_device(tmp_path):
    def body(rank):
        probed.activate(tmp_path)
        model = nn.Linear(4, 4).cuda()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)
        for _ in range(2):
            step(model, optimizer)
        torch.cuda.synchronize()
        with standin.held():
            step(model, optimizer)
            step(model, optimizer, float("nan"))
            held = status()
        torch.cuda.synchronize()
        standin.set_capturing(True)
        step(model, optimizer)
        standin.set_capturing(False)
        captured = status()
        step(model, optimizer)
        return held, captured, status()

    [(held, captured, result)] = on_gpus(1, body, backend=None, watchdog=60)
    assert (held.steps, len(held.samples), held.non_finite_step) == (4, 2, UNKNOWN)
    assert len(captured.samples) == 2, "no event is queried during a capture"
    assert result.non_finite_step == 4 and result.samples[4].wait == UNKNOWN


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["nccl", "ffreduce"])
def test_an_incomplete_collective_is_reported_while_the_host_waits_elsewhere(tmp_path, backend):
    def body(rank):
        probed.activate(tmp_path)
        dist.init_process_group(backend)
        tensor = torch.ones(4, device="cuda")
        dist.all_reduce(tensor)
        tensor.cpu()
        seen = None
        if rank == 1:
            pids = [path.stem for path in tmp_path.glob("*.probe")]
            seen = [probed.await_status(lambda s: s.details.get("groups"), pid=pid) for pid in pids]
        dist.all_reduce(tensor)
        tensor.cpu()
        return seen

    seen = sorted(on_gpus(2, body, backend=None)[1], key=lambda result: result.rank)
    [ahead], [behind] = (result.details["groups"] for result in seen)
    assert ahead["enqueued"] - 1 == ahead["completed"] == behind["enqueued"] == behind["completed"]
    assert ahead["operation"] == "all_reduce"


@pytest.mark.parametrize("backend", ["nccl", slow("ffreduce")])
def test_incomplete_collectives_have_their_own_lines_and_the_oldest_is_first(tmp_path, backend):
    def body(rank):
        probed.activate(tmp_path)
        dist.init_process_group(backend)
        torch.optim.SGD(nn.Linear(4, 4).parameters(), lr=0.01)
        metrics, tensor = dist.new_group(), torch.ones(4, device="cuda")
        for group in (metrics, None):
            dist.all_reduce(tensor, group=group)
        tensor.cpu()
        seen = None
        if rank == 1:
            [peer] = [result for result in tmp_path.glob("*.probe") if result.stem != str(os.getpid())]
            seen = probed.await_status(lambda s: s.details.get("groups"), pid=peer.stem).details["groups"]
        line = sys._getframe().f_lineno + 1
        dist.all_reduce(tensor, group=metrics)
        dist.all_reduce(tensor)
        tensor.cpu()
        return seen, line

    groups, line = on_gpus(2, body, backend=None)[1]
    first, second = (f"test_device_probe.py:{line + n} in body" for n in (0, 1))
    # ffreduce blocks the host in the first collective.
    assert [group["location"] for group in groups] == [first, second if backend == "nccl" else ""]
