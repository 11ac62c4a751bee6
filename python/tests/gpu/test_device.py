"""Collectives on CUDA tensors. Held streams and seeded delays of the stand-in expose missing dependencies."""

import ctypes
import os
import time
from datetime import timedelta

import cuda_standin as standin
import firefly
import pytest
import torch
import torch.distributed as dist
from firefly import job
from firefly.checkpoint.ranks import Ranks
from gpu_harness import filled, on_gpus, standin_only, values
from harness import OURS, error_of, kill_self

pytestmark = pytest.mark.skipif(not OURS, reason="these are ffreduce's promises")

# Elements of float32: less than a piece, one and a bit, and more pieces than may be under way.
SIZES = [1, 1_048_579, 6_000_011]


def on_device(world, body, **options):
    def rank_body(rank):
        if standin.ACTIVE:
            standin.set_delays(rank, max_seconds=0.005)
        return body(rank)

    return on_gpus(world, rank_body, **options)


def test_streams_wait_for_the_operation_and_it_for_them():
    def body(rank):
        for size in SIZES:
            tensor = filled(size, rank + 1.0)
            dist.all_reduce(tensor)
            tensor.fill_(10.0 if tensor[-1].item() == 3.0 else float("nan"))
            dist.all_reduce(tensor)
            assert values(tensor) == [20.0]

    on_device(2, body)


@standin_only
def test_the_operation_follows_the_callers_stream_and_no_other():
    def body(rank):
        tensor, other = filled(1000, 1.0), torch.cuda.Stream()
        torch.cuda.synchronize()
        with standin.held(other):
            with other:
                tensor.fill_(5.0)
            dist.all_reduce(tensor)
            unordered = values(tensor)
        other.synchronize()
        with standin.held():
            tensor.fill_(7.0)
            work = dist.all_reduce(tensor, async_op=True)
            assert "is not complete" in error_of(lambda: work.wait(timedelta(seconds=0.1)))[1]
        work.wait()
        return unordered, values(tensor)

    assert on_device(2, body) == [([2.0], [14.0])] * 2


@standin_only
def test_the_waiting_stream_waits_for_the_last_copy():
    """torch hands out streams in a circle, so holding 32 of them holds the stream of the copies too."""

    def body(rank):
        tensor, other = filled(1000, rank + 1.0), torch.cuda.Stream()
        torch.cuda.synchronize()
        for _ in range(32 * rank):
            standin.hold(torch.cuda.Stream(priority=-100))
        dist.broadcast(tensor, 0)
        with other:
            early = values(tensor)
        waiting = not torch.cuda.current_stream().query()
        standin.release()
        return early, waiting, values(tensor)

    assert on_gpus(2, body)[1] == ([2.0], True, [1.0])


def collectives(rank, world, device):
    """Results of every collective on tensors of `device`; large enough for several pieces where that is a question."""
    generator = torch.Generator().manual_seed(rank)

    def some(*shape, dtype=torch.float32):
        return torch.randn(shape, generator=generator).to(dtype).to(device)

    def like(count, *shape, dtype=torch.float32):
        return [torch.zeros(shape, dtype=dtype, device=device) for _ in range(count)]

    size = 700_001
    for dtype, op in [(torch.float32, "SUM"), (torch.bfloat16, "AVG"), (torch.int16, "MAX")]:
        tensor = some(3 * size, dtype=dtype)
        dist.all_reduce(tensor, getattr(dist.ReduceOp, op))
        yield tensor
    image = some(2, 3, 5, 7).to(memory_format=torch.channels_last)
    dist.all_reduce(image)
    yield image
    tensor = some(3 * size)
    dist.reduce(tensor, 1)
    yield tensor if rank == 1 else torch.zeros(0)
    dist.broadcast(tensor, 1)
    yield tensor
    everyone = like(world, size)
    dist.all_gather(everyone, some(size))
    yield from everyone
    whole = some(world * size)
    dist.all_gather_into_tensor(whole, whole[rank * size : (rank + 1) * size])  # in place
    yield whole
    part = like(1, size)[0]
    dist.reduce_scatter_tensor(part, some(world * size))
    yield part
    uneven = [some(100_000 * (r + 1)) for r in range(world)]
    dist.reduce_scatter(part[: 100_000 * (rank + 1)], uneven)
    yield part
    gathered = like(world, size) if rank == 0 else None
    dist.gather(some(size), gathered, 0)
    yield from gathered or []
    dist.scatter(part, [some(size) for _ in range(world)] if rank == 0 else None, 0)
    yield part
    moved = torch.zeros(sum(r * world + rank for r in range(world)), 3, device=device)
    mine = [rank * world + r for r in range(world)]
    dist.all_to_all_single(moved, some(sum(mine), 3), [r * world + rank for r in range(world)], mine)
    yield moved
    with dist.distributed_c10d._coalescing_manager(device=torch.device(device)):
        tensors = [some(n) for n in (7, size, 1)]
        for tensor in tensors:
            dist.all_reduce(tensor)
    yield from tensors
    received = like(2, 1000)
    works = [dist.isend(some(1000), (rank + 1) % world), dist.irecv(received[0], (rank - 1) % world)]
    [work.wait() for work in works]
    dist.send(received[0], (rank + 1) % world, tag=3) if rank else None
    if rank != 1:
        source = dist.recv(received[1], tag=3)  # from anybody
        assert source == (rank - 1) % world
    dist.send(received[0], (rank + 1) % world, tag=3) if not rank and world > 2 else None
    yield from received


@pytest.mark.parametrize("world", [2, 3])
def test_every_collective_gives_the_same_bits_as_on_the_cpu(world):
    def body(rank):
        ours = list(collectives(rank, world, "cuda"))
        for number, (one, wanted) in enumerate(zip(ours, list(collectives(rank, world, "cpu")), strict=True)):
            assert torch.equal(one.cpu(), wanted), f"result {number}: {one.cpu()} is not {wanted}"
        return len(ours)

    assert min(on_device(world, body)) > 15


@standin_only
def test_copies_go_straight_to_shared_memory_where_it_can_be_registered():
    def body(rank):
        standin.fail_registration(rank == 1)  # the other takes the detour: nobody else need know
        tensor = filled(SIZES[2], rank + 1.0)
        before = firefly.stats()
        dist.all_reduce(tensor)
        assert values(tensor) == [3.0]
        after = firefly.stats()
        passes = sum(after[key] - before[key] for key in ("memory_read", "memory_written")) / (4 * SIZES[2])
        return passes

    straight, detour = on_device(2, body)
    # Down and up once, and half of the sums: 2 read and 1 written. A detour reads and writes once more, each way.
    assert straight == pytest.approx(3.5, abs=0.2), straight
    assert detour == pytest.approx(3.5 + 4.0, abs=0.2), detour


def test_operations_on_host_memory_keep_their_place_behind_those_on_device_memory():
    def body(rank):
        works, tensors = [], []
        for number in range(12):
            tensor = filled(SIZES[number % 3], 1.0) if number % 4 else torch.ones(5)
            tensors.append(tensor)
            works.append(dist.all_reduce(tensor, async_op=True))
        half = dist.new_group([rank])  # and a split
        dist.all_reduce(tensors[0], group=half)
        dist.barrier()
        [work.wait() for work in works]
        assert all(values(tensor) == [2.0] for tensor in tensors)
        sparse = torch.sparse_coo_tensor([[rank]], [1.0], (2,))
        dist.all_reduce(filled(SIZES[2], 1.0), async_op=True)
        dist.all_reduce(sparse)
        assert sparse.to_dense().tolist() == [1.0, 1.0]

    on_device(2, body)


def test_messages_do_not_wait_for_collectives_that_wait_for_them():
    def body(rank):
        tensor, message = filled(SIZES[2], 1.0), filled(10, 7.0 * (1 - rank))
        receives = [torch.zeros(3, device="cuda") for _ in range(6)]
        pending = [dist.irecv(receive, 1 - rank, tag=10 + i) for i, receive in enumerate(receives)]
        if rank == 0:
            work = dist.all_reduce(tensor, async_op=True)  # rank 1 comes to it after the message
            dist.send(message, 1)
            work.wait()
        else:
            dist.recv(message, 0)
            dist.all_reduce(tensor)
        for i in range(6):
            dist.send(filled(3, float(i)), 1 - rank, tag=10 + i)
        [work.wait() for work in pending]
        assert [receive[0].item() for receive in receives] == [0.0, 1.0, 2.0, 3.0, 4.0, 5.0]
        assert values(message) == [7.0] and values(tensor) == [2.0]

    on_device(2, body)


def test_futures_know_their_device_and_callbacks_see_the_result():
    def body(rank):
        tensor = filled(SIZES[2], 1.0)
        future = dist.all_reduce(tensor, async_op=True).get_future()
        halved = future.then(lambda done: [done.value()[0].cpu() / 2])
        assert halved.wait()[0].unique().tolist() == [1.0]
        assert future.value()[0].device == tensor.device
        with dist.distributed_c10d._coalescing_manager(device=torch.device("cuda"), async_ops=True) as manager:
            dist.broadcast(tensor, 0, async_op=True)
            dist.broadcast(torch.ones(3), 0, async_op=True)
        manager.wait()
        return tensor.cpu()[-1].item()

    assert on_device(2, body) == [2.0, 2.0]


def ddp_trains_as_on_the_cpu(rank, device, hidden, steps, **close):
    def trained(device):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(64, hidden), torch.nn.ReLU(), torch.nn.Linear(hidden, 1)).to(device)
        trainer = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.05)
        optimizer = torch.optim.SGD(trainer.parameters(), lr=0.1)
        data = torch.randn(8, 64, generator=torch.Generator().manual_seed(rank)).to(device)
        for _ in range(steps):
            optimizer.zero_grad()
            trainer(data).square().mean().backward()
            optimizer.step()
        return [parameter.detach().cpu() for parameter in model.parameters()]

    for ours, wanted in zip(trained(device), trained("cpu"), strict=True):
        torch.testing.assert_close(ours, wanted, **close)


def test_ddp_trains_on_the_device_as_on_the_cpu():
    on_device(2, lambda rank: ddp_trains_as_on_the_cpu(rank, "cuda", hidden=512, steps=3))


# ---- what does not work says so -------------------------------------------------------------------------


@standin_only
def test_what_cannot_work_says_what_to_do():
    def body(rank):
        tensor = filled(10, 1.0)
        standin.set_capturing(True)
        captured = error_of(lambda: dist.all_reduce(tensor))
        standin.set_capturing(False)
        mixed = error_of(lambda: dist.all_gather([torch.zeros(10)] * 2, tensor))
        meta = error_of(lambda: dist.all_gather([torch.zeros(10, device="meta")] * 2, tensor))
        dist.all_reduce(tensor)  # and the group is whole
        assert tensor[0].item() == 2.0
        return captured[:2], mixed[:2], meta[:2]

    captured, mixed, meta = on_device(2, body)[0]
    assert captured[0] == "NotImplementedError" and "captured into a graph" in captured[1] and "NCCL" in captured[1]
    assert "--training.disable_cuda_graphs" in captured[1]
    assert mixed[0] == "ValueError" and "cuda:0" in mixed[1] and "cpu" in mixed[1]
    assert meta[0] == "ValueError" and "got one on meta" in meta[1]


def test_a_death_is_named_by_what_waits_on_the_device():
    def body(rank):
        tensor = filled(SIZES[2], 1.0)
        dist.all_reduce(tensor)
        if rank == 1:
            kill_self()
        works = [dist.all_reduce(tensor, async_op=True) for _ in range(3)]
        errors = [error_of(work.wait)[:2] for work in works]
        firefly.clear_failure()
        return errors

    for kind, message in on_device(2, body, expect_killed=[1])[0]:
        assert kind == "DistBackendError" and "rank 1" in message, message


@standin_only
def test_a_device_that_hangs_is_an_error_on_every_rank():
    def body(rank):
        tensors = [filled(SIZES[1], 1.0) for _ in range(2)]
        torch.cuda.synchronize()
        if rank == 1:
            dist.group.WORLD.set_timeout(timedelta(seconds=0.5))
            standin.hold()
        errors = [error_of(lambda tensor=tensor: dist.all_reduce(tensor))[:2] for tensor in tensors]
        standin.release()
        firefly.clear_failure()
        return errors

    for errors in on_device(2, body):
        for kind, message in errors:
            # The device thread or the core notices first. Both name the culprit.
            named = "cuda:1 did not reach" in message or "rank 1" in message or "missing ranks: 1" in message
            assert kind == "DistBackendError" and named, message


def test_a_group_that_has_served_a_device_gives_its_thread_back():
    def body(rank):
        dist.all_reduce(filled(1000, 1.0))  # starts the threads that the process keeps
        torch.cuda.synchronize()
        threads = len(os.listdir("/proc/self/task"))
        for _ in range(3):
            group = dist.new_group([0, 1])
            dist.all_reduce(filled(1000, 1.0), group=group)
            torch.accelerator.synchronize()
            dist.destroy_process_group(group)
        # torch lets go of the backend when its last Python object goes.
        until = time.monotonic() + 10
        while len(os.listdir("/proc/self/task")) > threads and time.monotonic() < until:
            time.sleep(0.01)
        return threads, len(os.listdir("/proc/self/task"))

    for before, after in on_device(2, body):
        assert after <= before


def test_operations_of_both_paths_follow_each_other():
    def body(rank):
        tensor, moved = filled(SIZES[2], 1.0), filled(2000, rank + 1.0)
        results = torch.zeros(2000, device="cuda")
        for _ in range(2):
            dist.all_reduce(tensor)
            dist.all_to_all_single(results, moved)
            dist.all_reduce(moved)
        return values(tensor), results.cpu()[[0, -1]].tolist(), values(moved)

    assert on_device(2, body) == [([4.0], [3.0, 3.0], [6.0])] * 2


@standin_only
def test_a_device_that_refuses_to_say_has_not_copied():
    """As CUDA refuses while another thread captures a graph."""

    def body(rank):
        tensor, moved = filled(SIZES[1], rank + 1.0), filled(2, 0.0)
        standin.fail_queries(3)
        dist.all_reduce(tensor, async_op=True).wait()  # through shared memory
        left = standin.fail_queries(3)
        dist.all_to_all_single(moved, filled(2, rank + 1.0), async_op=True).wait()  # through pinned memory
        return left, standin.fail_queries(0), values(tensor), moved.tolist()

    assert on_device(2, body) == [(0, 0, [3.0], [1.0, 2.0])] * 2


@standin_only
def test_a_barrier_waits_for_the_device_that_is_given_or_was_used():
    def body(rank):
        def done_after_barrier(**options):
            tensor = filled(1, 0.0)
            torch.cuda.synchronize()
            standin.keep_busy(0.1)
            tensor.fill_(7.0)
            dist.barrier(**options)
            return ctypes.c_float.from_address(tensor.data_ptr()).value == 7.0  # as another process would look

        with standin.held():
            dist.barrier()  # the control: no device is known yet, so none is waited for
        given = done_after_barrier(device_ids=[rank])
        bound = done_after_barrier(group=dist.new_group([0, 1], device_id=torch.device("cuda", rank)))
        dist.all_reduce(filled(1, 1.0))
        return given, bound, done_after_barrier()

    assert on_device(2, body) == [(True, True, True)] * 2


def test_of_two_names_each_says_whether_tags_count():
    def body(rank):
        firefly.install_as("gloo", "nccl")
        dist.init_process_group("cpu:gloo,cuda:nccl")
        if rank == 0:
            works = [dist.isend(torch.full((1,), float(tag)), 1, tag=tag) for tag in (1, 2)]
            works += [dist.isend(filled(1, float(tag)), 1, tag=tag) for tag in (3, 4)]
            return [work.wait() for work in works]
        received = [torch.zeros(1), torch.zeros(1), filled(1, 0.0), filled(1, 0.0)]
        for tensor, tag in zip(received, (2, 1, 4, 3), strict=True):
            dist.recv(tensor, 0, tag=tag)
        return [tensor.item() for tensor in received]

    assert on_device(2, body, backend=None)[1] == [2.0, 1.0, 3.0, 4.0]


def test_the_rest_of_the_package_asks_a_group_for_its_devices():
    def body(rank):
        largest = Ranks(None).largest(torch.tensor([rank])).item()
        return job.should_suspend_together(), largest, firefly.stats()["operations"]["allreduce"]["calls"]

    assert on_device(2, body, backend="cuda:ffreduce") == [(False, 1, 2)] * 2
