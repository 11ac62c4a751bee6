"""The torch backend's stream-ordered collectives."""

import contextlib
import os
import signal

import cuda_standin as standin
import firefly
import pytest
import test_deadlocks
import torch
import torch.distributed as dist
from firefly.checkpoint import Checkpoints
from gpu_harness import filled, on_gpus, standin_only, values
from harness import RankFailed, error_of
from test_random_programs import SEEDS, Program

pytestmark = standin_only


@pytest.fixture(autouse=True)
def stream_ordered(monkeypatch):
    monkeypatch.setenv("FIREFLY_REDUCE_STREAMS", "1")


def test_no_collective_blocks_the_host_while_its_stream_is_held():
    def body(rank):
        whole, part, other = filled(6 << 20, rank + 1.0), filled(3 << 20, 0.0), filled(10, rank + 1.0)
        torch.cuda.synchronize()
        with standin.held():
            dist.all_reduce(whole)
            work = dist.reduce_scatter_tensor(part, whole, async_op=True)
            dist.all_gather_into_tensor(whole, part)
            dist.broadcast(other, 1, async_op=True).get_future().wait()
            dist.reduce(other, 0)
            work.wait()
            assert not work.is_completed()
        return values(whole), values(other), firefly.stats()["stream_ordered"]

    assert on_gpus(2, body) == [([6.0], [4.0], 5), ([6.0], [2.0], 5)]


@pytest.mark.parametrize(("world", "one_queue"), [(2, True), (4, False)])
def test_random_programs_give_the_results_of_the_model(world, one_queue):
    def body(rank):
        standin.set_one_queue(one_queue)
        for seed in SEEDS:
            standin.set_delays(seed * world + rank)
            Program(seed, rank, world).run()
        return firefly.stats()["stream_ordered"]

    def environment(rank):
        return {"FIREFLY_NODE_ID": f"node{rank // 2}"}

    assert all(on_gpus(world, body, environment=environment, watchdog=180 + 3 * len(SEEDS)))


@pytest.mark.parametrize(
    "scenario",
    [
        test_deadlocks.test_the_first_launch_of_a_kernel_after_a_collective_completes,
        test_deadlocks.test_more_kernels_than_the_launch_queue_holds_follow_a_collective,
        test_deadlocks.test_asynchronous_collectives_of_a_group_see_earlier_results_as_with_nccl,
        test_deadlocks.test_fsdp2_needs_no_more_memory_when_the_device_lags,
        test_deadlocks.test_a_rank_has_a_context_only_on_its_own_device,
    ],
)
def test_a_guarantee_of_the_blocking_path_holds(scenario):
    scenario()


def test_a_message_that_arrives_while_a_kernel_loads_does_not_stop_the_engine():
    def body(rank):
        tensor, message = filled(1000, 1.0), filled(10, float(rank))
        signal_group = dist.new_group(backend="gloo")
        dist.all_reduce(tensor)
        torch.cuda.synchronize()
        if rank == 0:
            receive = dist.irecv(message, 1)
            dist.all_reduce(tensor)
            dist.barrier(signal_group)
            tensor.neg_()
            receive.wait()
        else:
            dist.barrier(signal_group)
            standin.keep_busy(0.3)
            dist.send(message, 0)
            dist.all_reduce(tensor)
        return values(tensor), values(message)

    assert on_gpus(2, body, timeout=20) == [([-4.0], [1.0]), ([4.0], [1.0])]


def test_after_a_failure_the_process_ends_before_it_can_save_the_output(tmp_path):
    def body(rank):
        tensor, signal_group = filled(1000, 1.0), dist.new_group(backend="gloo")
        if rank == 0:
            dist.all_reduce(tensor)
        with contextlib.suppress(RuntimeError):  # the other rank may die before this one has left the barrier
            dist.barrier(signal_group)
        if rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        torch.save(tensor.cpu(), tmp_path / "saved")

    with pytest.raises(RankFailed, match=r"(?s)rank 0: died with exit code 1.*rank 1 died.*exiting with 1"):
        on_gpus(2, body, expect_killed=[1])
    assert not (tmp_path / "saved").exists()


def test_a_program_that_aborts_its_group_continues_but_saves_no_checkpoint(tmp_path):
    def body(rank):
        alone, _ = dist.new_subgroups(1)
        tensor, signal_group, error = filled(6 << 20, 1.0), dist.new_group(backend="gloo"), None
        if rank == 0:
            dist.all_reduce(tensor)
            dist.group.WORLD.abort()
            torch.cuda.synchronize()
            error = error_of(lambda: Checkpoints(tmp_path, group=alone).save(1, {"tensor": tensor}))[1]
        dist.barrier(signal_group)
        return error

    assert "abort() of the process group was called" in on_gpus(2, body)[0]


@pytest.mark.slow
def test_a_layer_of_a_large_model_does_not_block_the_host():
    def body(rank):
        whole = filled(104 << 20, rank + 1.0)
        part = whole.chunk(2)[rank]
        torch.cuda.synchronize()
        with standin.held():
            dist.all_reduce(whole)
            dist.reduce_scatter_tensor(part, whole)
            dist.all_gather_into_tensor(whole, part)
        return values(whole)

    assert on_gpus(2, body) == [[6.0]] * 2
