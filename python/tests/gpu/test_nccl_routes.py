"""torch's own NCCL backend, with libffnccl.so in front of NCCL."""

import contextlib
import ctypes
import json
import os
import signal
import time

import cuda_standin as standin
import pytest
import torch
import torch.distributed as dist
from firefly.checkpoint import Checkpoints
from gpu_harness import filled, on_gpus, standin_only, values
from harness import RankFailed, error_of
from test_random_programs import SEEDS, Program
from torch import nn
from torch.distributed.fsdp import fully_shard

PRELOADED = hasattr(ctypes.CDLL(None), "ffnccl_routed_bytes")
pytestmark = [standin_only, pytest.mark.skipif(not PRELOADED, reason="test_gpu.py runs these with the library")]
LARGE = 1 << 19


@pytest.fixture(autouse=True)
def forced(monkeypatch):
    monkeypatch.setenv("FIREFLY_NCCL", "ffreduce")


def routed_bytes():
    function = ctypes.CDLL(None).ffnccl_routed_bytes
    function.restype = ctypes.c_uint64
    return function()


def on_nccl(world, body, **options):
    def connected(rank):
        dist.all_reduce(filled(1, 0.0))
        return body(rank)

    return on_gpus(world, connected, backend="nccl", **options)


def log():
    with open("/proc/self/fd/2") as stderr:
        return stderr.read()


def sum_of_large(_rank):
    tensor = filled(LARGE, 1.0)
    dist.all_reduce(tensor)
    return values(tensor), routed_bytes(), log()


@pytest.mark.parametrize("sharded", [False, True])
def test_a_trainer_has_nccls_losses_and_its_gradients_take_ffreduce(sharded, monkeypatch):
    steps = 12  # NCCL gets the first collective

    def train(rank):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(600, 600) for _ in range(3))).cuda()
        gradient_bytes = sum(4 * parameter.numel() for parameter in model.parameters())
        if sharded:
            for module in (*model, model):
                fully_shard(module)
        else:
            model = nn.parallel.DistributedDataParallel(model)
        optimizer, losses, backward_bytes = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False), [], 0
        for step in range(steps):
            loss = model(torch.randn(2, 600, generator=torch.Generator().manual_seed(2 * step + rank)).cuda()).square().mean()
            backward_bytes -= routed_bytes()
            loss.backward()
            backward_bytes += routed_bytes()
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.item())
        # FSDP2's backward pass also gathers the parameters again.
        return losses, backward_bytes / (steps * gradient_bytes * (2 if sharded else 1))

    routed = on_gpus(2, train, backend="nccl")
    monkeypatch.setenv("FIREFLY_NCCL", "nccl")
    for (losses, share), control in zip(routed, on_gpus(2, train, backend="nccl"), strict=True):
        assert (losses, 0) == control and share >= 0.9


def test_no_call_blocks_the_host_while_its_stream_is_held():
    def body(rank):
        whole, part = filled(6 << 20, rank + 1.0), filled(3 << 20, 0.0)
        torch.cuda.synchronize()
        with standin.held():
            dist.all_reduce(whole)
            dist.reduce_scatter_tensor(part, whole, async_op=True).wait()
            dist.all_gather_into_tensor(whole, part)
        return values(whole), routed_bytes()

    assert on_nccl(2, body) == [([6.0], 3 * (24 << 20))] * 2


@pytest.mark.parametrize(("world", "one_queue"), [(2, False), (3, True)])
def test_random_programs_with_mixed_routes_give_the_results_of_the_model(world, one_queue, monkeypatch):
    monkeypatch.setenv("FIREFLY_NCCL_MIN_BYTES", "1000")

    def body(rank):
        standin.set_one_queue(one_queue)
        for seed in SEEDS:
            standin.set_delays(seed * world + rank)
            Program(seed, rank, world).run()
        return routed_bytes()

    def environment(rank):
        return {"FIREFLY_NODE_ID": f"node{rank // 2}"}

    assert all(on_nccl(world, body, environment=environment, watchdog=180 + 3 * len(SEEDS)))


def test_captured_small_and_custom_calls_stay_on_nccl():
    def body(rank):
        tensor = filled(LARGE, 1.0)
        dist.all_reduce(tensor[:1000])
        dist.all_reduce(tensor[1000:], dist._make_nccl_premul_sum(1.0))
        comm = dist.group.WORLD._get_backend(tensor.device)._comm_ptr()
        data, float32, total = ctypes.c_void_p(tensor.data_ptr()), 7, 0
        # torch would also call CUDA's graph functions, which the stand-in lacks.
        standin.set_capturing(True)
        ctypes.CDLL(None).ncclAllReduce(data, data, ctypes.c_size_t(LARGE), float32, total, ctypes.c_void_p(comm), None)
        standin.set_capturing(False)
        return values(tensor), routed_bytes()

    assert on_nccl(2, body) == [([4.0], 0)] * 2


@pytest.mark.parametrize(
    ("variables", "reason"),
    [
        ([{"FIREFLY_NCCL": ""}] * 2, "no thresholds are stored for these GPUs"),
        ([{}, {"FIREFLY_NCCL": "auto"}], "ranks 0 and 1 differ in FIREFLY_NCCL"),
        ([{}, {"FIREFLY_SOCKET_IFNAME": "none"}], "cannot start on rank 1: FIREFLY_SOCKET_IFNAME=none matches no"),
        ([{"FIREFLY_STANDIN_NCCL_VERSION": "30000"}] * 2, "its version 30000 is unknown"),
    ],
)
def test_all_ranks_stay_on_nccl_and_the_log_says_why(variables, reason, tmp_path, monkeypatch):
    monkeypatch.setenv("FIREFLY_GPU_THRESHOLDS", str(tmp_path / "missing"))
    results = on_nccl(2, sum_of_large, environment=variables.__getitem__)
    assert [result[:2] for result in results] == [([2.0], 0)] * 2 and reason in results[0][2]


def test_all_ranks_stay_on_nccl_if_one_cannot_register_memory():
    def body(rank):
        standin.fail_registration(rank == 1)
        dist.all_reduce(filled(1, 0.0))
        return sum_of_large(rank)

    results = on_gpus(2, body, backend="nccl")
    assert [result[:2] for result in results] == [([2.0], 0)] * 2 and "rank 1: cuMemHostRegister" in results[0][2]


MEASURED = {"gpu": "CUDA stand-in", "ranks_per_node": 2, "multi_node": False, "nodes": 1, "transport": "shm"}
MEASURED |= {"queues": "8", "max_bytes": 6 * LARGE, "all_reduce": 4 * LARGE}


@pytest.mark.parametrize(
    ("entry", "variables", "reason"),
    [
        (MEASURED, {"NCCL_SHM_DISABLE": "1"}, "it would use tcp, but the thresholds were measured with shm"),
        (MEASURED, {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}, "CUDA_DEVICE_MAX_CONNECTIONS=1; run"),
        (MEASURED | {"ranks_per_node": 4}, {}, "2 x CUDA stand-in on one node"),
        ({name: MEASURED[name] for name in ("gpu", "ranks_per_node", "multi_node", "all_reduce")}, {}, "no thresholds"),
    ],
)
def test_thresholds_apply_only_to_what_was_measured(entry, variables, reason, tmp_path):
    (tmp_path / "thresholds").write_text(json.dumps([entry]))
    variables = variables | {"FIREFLY_NCCL": "auto", "FIREFLY_GPU_THRESHOLDS": str(tmp_path / "thresholds")}
    results = on_nccl(2, sum_of_large, environment=lambda _: variables)
    assert [result[:2] for result in results] == [([2.0], 0)] * 2 and reason in results[0][2]


def test_rank_0s_thresholds_decide_in_the_automatic_mode(tmp_path):
    (tmp_path / "0").write_text(json.dumps([MEASURED | {"multi_node": True, "all_reduce": 1}, MEASURED]))

    def body(rank):
        tensor = filled(2 * LARGE, 1.0)
        dist.all_reduce(tensor[1:LARGE])
        dist.all_reduce(tensor)  # larger than measured
        dist.all_gather_into_tensor(tensor, tensor[LARGE:].clone())
        return sum_of_large(rank)[:2]

    def environment(rank):
        return {"FIREFLY_NCCL": "auto", "FIREFLY_GPU_THRESHOLDS": str(tmp_path / str(rank))}

    assert on_nccl(2, body, environment=environment) == [([2.0], 4 * LARGE)] * 2


def test_a_killed_rank_is_reported_as_by_nccl_and_nothing_is_saved(tmp_path):
    def body(rank):
        alone, _ = dist.new_subgroups(1, backend="gloo")
        tensor, signal_group = filled(LARGE, 1.0), dist.new_group(backend="gloo")
        if rank == 0:
            dist.all_reduce(tensor)
        with contextlib.suppress(RuntimeError):  # the other rank may die before this one has left the barrier
            dist.barrier(signal_group)
        if rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        torch.cuda.synchronize()
        while "remote process exited" not in log():
            time.sleep(0.05)
        return error_of(lambda: Checkpoints(tmp_path, group=alone).save(1, {"tensor": tensor}))[1]

    variables = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "2", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "10"}
    assert "rank 1 died" in on_nccl(2, body, expect_killed=[1], environment=lambda _: variables, watchdog=60)[0]


def test_with_torchs_defaults_a_failure_ends_the_process_before_it_saves(tmp_path):
    def body(rank):
        tensor, signal_group = filled(LARGE, 1.0), dist.new_group(backend="gloo")
        if rank == 0:
            dist.all_reduce(tensor)
        with contextlib.suppress(RuntimeError):
            dist.barrier(signal_group)
        if rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        torch.save(tensor.cpu(), tmp_path / "saved")

    variables = {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "10"}
    with pytest.raises(RankFailed, match="rank 0: died with exit code -6"):  # the watchdog aborts
        on_nccl(2, body, expect_killed=[1], environment=lambda _: variables, watchdog=60)
    assert not (tmp_path / "saved").exists()
