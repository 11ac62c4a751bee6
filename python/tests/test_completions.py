"""The completion of operations: slow callbacks, and groups that shut down or pause meanwhile."""

import ctypes
import multiprocessing
import os
import subprocess
import threading
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from harness import OURS, error_of, kill_self, needs_torch, run
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook


@pytest.mark.parametrize("future", ["get_future", "get_future_result"])
def test_a_callback_may_wait_for_another_operation(future):
    registered = multiprocessing.Event()

    def body(rank):
        second = torch.ones(1 << 20)  # too large to be done while it is submitted

        def again(_):
            dist.all_reduce(second, async_op=True).get_future().wait()
            return second

        if rank == 1:
            registered.wait()  # A callback on a completed operation would run in the caller's thread.
        result = getattr(dist.all_reduce(torch.ones(3), async_op=True), future)().then(again)
        registered.set()
        return result.wait()[0].item()

    assert run(2, body) == [2.0] * 2


@needs_torch(13)
def test_operations_progress_while_the_gil_is_held():
    """A long native call holds the GIL. Freeing a tensor that has a Python object needs the GIL too."""
    ends = multiprocessing.Pipe()

    def body(rank):
        gathered, summed, sparse = torch.zeros(2), torch.ones(3), torch.ones(3).to_sparse()
        dist.all_reduce(sparse)  # what is done once is behind both
        peer = ends[rank].fileno()
        if rank == 1:
            os.read(peer, 1)
        dist.all_gather_single(gathered, torch.ones(1), async_op=True)
        dist.all_reduce(summed, async_op=True)
        dist.all_reduce(sparse, async_op=True)
        dist.all_reduce(torch.ones(1 << 20), async_op=True)
        last = dist.all_reduce(torch.ones(1 << 20), async_op=True)
        if rank == 0:
            # Calls through PyDLL keep the GIL: here, until rank 1 has completed its operations.
            libc = ctypes.PyDLL(None)
            assert libc.write(peer, b".", 1) == 1
            assert libc.read(peer, ctypes.create_string_buffer(1), 1) == 1
        last.wait()
        if rank == 1:
            os.write(peer, b".")
        return summed.tolist()

    assert run(2, body) == [[2.0] * 3] * 2


def test_a_callback_may_take_long():
    registered = multiprocessing.Event()

    def body(rank):
        completed = threading.Event()
        if rank == 1:
            registered.wait()
        future = dist.all_reduce(torch.ones(3), async_op=True).get_future()
        if rank == 0:
            future = future.then(lambda _: completed.wait(10))
            registered.set()
        data = torch.ones(3)
        dist.all_reduce(data)
        completed.set()
        assert future.wait(), "the callback blocked the next operation"
        return data[0].item()

    assert run(2, body) == [2.0] * 2


def test_power_sgd_trains():
    def body(rank):
        torch.manual_seed(0)
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(32, 32))
        state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=1, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for step in range(5):
            optimizer.zero_grad()
            model(torch.full((4, 32), float(rank + step))).square().mean().backward()
            optimizer.step()
        return [parameter.sum().item() for parameter in model.parameters()]

    one, other = run(2, body)
    assert one == other


@pytest.mark.parametrize("how", ["all_reduce", "isend", "irecv", "sparse"])
def test_shutdown_waits_for_submitted_operations(how):
    def body(rank):
        data = torch.full((1 << 20,), 1.0 + rank)
        if how == "sparse":
            data = data.to_sparse()
        if rank == 1:
            time.sleep(0.3)
        if how in ("all_reduce", "sparse"):
            dist.all_reduce(data, async_op=True)
        elif rank == 0:
            getattr(dist, how)(data, 1)
        else:
            (dist.recv if how == "isend" else dist.send)(data, 0)
        dist.destroy_process_group()
        return data.to_dense()[[0, -1]].tolist()

    assert run(2, body) == [[{"isend": 1.0, "irecv": 2.0}.get(how, 3.0)] * 2] * 2


@pytest.mark.skipif(not OURS, reason="Gloo has no such hooks")
@needs_torch(14)
def test_wrong_arguments_and_unmatched_receives_at_shutdown_are_not_failures():
    def body(rank):
        hook = threading.Event()
        dist.group.WORLD.register_abort_hook(1 << 40, hook.set)  # as the flight recorder does, to write its trace
        error_of(lambda: dist.all_reduce(torch.ones(2), dist.ReduceOp.BAND))
        # Such receives come from threads that wait for a stop message.
        works = [dist.irecv(torch.zeros(1), 1 - rank), dist.irecv(torch.zeros(1), tag=1)]
        began = time.monotonic()
        dist.destroy_process_group()
        took = time.monotonic() - began
        return took < 10, [error_of(work.wait)[0] for work in works], hook.wait(0.2)

    assert run(2, body, timeout=30) == [(True, ["DistBackendError"] * 2, False)] * 2


@pytest.mark.skipif(not OURS, reason="Gloo has no such hooks")
@needs_torch(14)
def test_a_death_is_named_before_hooks_have_run():
    def body(rank):
        named, after = threading.Event(), threading.Event()
        dist.group.WORLD.register_abort_hook(1 << 40, lambda: named.wait(10) and after.set())
        dist.barrier()
        if rank == 1:
            time.sleep(0.2)
            kill_self()
        _, message, _ = error_of(lambda: dist.all_reduce(torch.ones(3)))
        named.set()
        assert "rank 1" in message, message
        assert after.wait(30)

    run(2, body, expect_killed=[1])


def test_a_paused_job_continues():
    """As `scontrol suspend` and `docker pause` do it, for longer than operations may take."""

    def body(rank):
        os.environ["NCCL_SHM_DISABLE"] = "1"
        group = dist.new_group(timeout=timedelta(seconds=3))
        processes = [None, None]
        dist.all_gather_object(processes, os.getpid())
        one, other = processes
        if rank == 0:
            pause = f"sleep 0.3; kill -STOP {one} {other}; sleep 5; kill -CONT {one} {other}"
            subprocess.Popen(["sh", "-c", pause])
        else:
            time.sleep(1.5)
        data = torch.ones(3)
        dist.all_reduce(data, group=group)
        return data[0].item()

    assert run(2, body, timeout=60) == [2.0, 2.0]


def test_each_message_of_a_batch_has_its_work():
    def body(rank):
        received = torch.zeros(2)
        to_both = [dist.P2POp(dist.isend, torch.ones(1) + rank, peer) for peer in range(2)]
        from_both = [dist.P2POp(dist.irecv, received[peer : peer + 1], peer) for peer in range(2)]
        works = dist.batch_isend_irecv(to_both + from_both)
        for work in works:
            work.wait()
        return [len(works), *received.tolist()]

    assert run(2, body) == [[4, 1.0, 2.0]] * 2
