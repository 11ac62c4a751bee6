"""Device tensors, on a device that does nothing before somebody waits for it (late/device.cpp): a missing
dependency between streams, or between a stream and the host, shows in the data every time."""

import ctypes
import os
import time
from datetime import timedelta

import late
import pytest
import torch
import torch.distributed as dist
from harness import OURS, error_of, kill_self, run, store_client

import firefly
from firefly import job
from firefly.checkpoint.ranks import Ranks

pytestmark = pytest.mark.skipif(not OURS, reason="these are ffreduce's promises")

# Elements of float32: less than a piece, one and a bit, and more pieces than may be under way.
SIZES = [1, 1_048_579, 6_000_011]


@pytest.fixture(scope="module", autouse=True)
def device():
    late.build()


def on_late(world, body, timeout=20.0, backend="cpu:ffreduce,late:ffreduce", **options):
    """`body(rank, native)` on ranks that share one device."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def rank_body(rank):
        native = late.load()
        firefly.install_as("gloo", "nccl")
        dist.init_process_group(
            backend,
            store=store_client(store.port),
            rank=rank,
            world_size=world,
            timeout=timedelta(seconds=timeout),
        )
        result = body(rank, native)
        torch.accelerator.synchronize()
        assert native.violations() == 0, "a copy touched memory that had been freed"
        return result

    return run(world, rank_body, init=False, **options)


def filled(size, value, dtype=torch.float32):
    return torch.empty(size, dtype=dtype, device="late:0").fill_(value)


def test_streams_wait_for_the_operation_and_it_for_them():
    def body(rank, native):
        for size in SIZES:
            tensor = filled(size, rank + 1.0)
            dist.all_reduce(tensor)
            tensor.fill_(10.0 if tensor[-1].item() == 3.0 else float("nan"))
            dist.all_reduce(tensor)
            assert tensor.cpu().unique().tolist() == [20.0]

    on_late(2, body)


def test_only_the_stream_that_waits_sees_the_result():
    """The control: without wait() on its own stream, and without the caller's stream before the operation, the data
    are old on this device. So the test above passes because of the dependencies, and not by luck."""

    def body(rank, native):
        other = torch.Stream("late:0")
        tensor = filled(1000, 1.0)
        torch.accelerator.synchronize()
        with other:
            tensor.fill_(5.0)  # not on the stream that the operation is issued on
        work = dist.all_reduce(tensor, async_op=True)
        with other:
            work.wait()
        seen = tensor.cpu()[0].item()
        work.wait()
        after = tensor.cpu()[0].item()
        other.synchronize()  # before the tensor goes
        return seen, after

    assert on_late(2, body) == [(1.0, 2.0)] * 2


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
    def body(rank, native):
        ours = list(collectives(rank, world, "late:0"))
        for number, (one, wanted) in enumerate(zip(ours, list(collectives(rank, world, "cpu")), strict=True)):
            assert torch.equal(one.cpu(), wanted), f"result {number}: {one.cpu()} is not {wanted}"
        return len(ours)

    assert min(on_late(world, body)) > 15


def test_copies_go_straight_to_shared_memory_where_it_can_be_registered():
    def body(rank, native):
        native.register(rank == 0)  # the other takes the detour: nobody else need know
        tensor = filled(SIZES[2], rank + 1.0)
        before = firefly.stats()
        dist.all_reduce(tensor)
        assert tensor.cpu().unique().tolist() == [3.0]
        after = firefly.stats()
        passes = sum(after[key] - before[key] for key in ("memory_read", "memory_written")) / (4 * SIZES[2])
        return native.registered(), passes

    straight, detour = on_late(2, body)
    # Down and up once, and half of the sums: 2 read and 1 written. A detour reads and writes once more, each way.
    assert straight[0] > 0 and straight[1] == pytest.approx(3.5, abs=0.2), straight
    assert detour[0] == 0 and detour[1] == pytest.approx(3.5 + 4.0, abs=0.2), detour


def test_operations_on_host_memory_keep_their_place_behind_those_on_device_memory():
    def body(rank, native):
        works, tensors = [], []
        for number in range(12):
            tensor = filled(SIZES[number % 3], 1.0) if number % 4 else torch.ones(5)
            tensors.append(tensor)
            works.append(dist.all_reduce(tensor, async_op=True))
        half = dist.new_group([rank])  # and a split
        dist.all_reduce(tensors[0], group=half)
        dist.barrier()
        [work.wait() for work in works]
        assert all(tensor.cpu().unique().tolist() == [2.0] for tensor in tensors)
        sparse = torch.sparse_coo_tensor([[rank]], [1.0], (2,))
        dist.all_reduce(filled(SIZES[2], 1.0), async_op=True)
        dist.all_reduce(sparse)
        assert sparse.to_dense().tolist() == [1.0, 1.0]

    on_late(2, body)


def test_messages_do_not_wait_for_collectives_that_wait_for_them():
    def body(rank, native):
        tensor, message = filled(SIZES[2], 1.0), filled(10, 7.0 * (1 - rank))
        receives = [torch.zeros(3, device="late:0") for _ in range(6)]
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
        assert message.cpu().unique().tolist() == [7.0] and tensor.cpu().unique().tolist() == [2.0]

    on_late(2, body)


def test_futures_know_their_device_and_callbacks_see_the_result():
    def body(rank, native):
        tensor = filled(SIZES[2], 1.0)
        future = dist.all_reduce(tensor, async_op=True).get_future()
        halved = future.then(lambda done: [done.value()[0].cpu() / 2])
        assert halved.wait()[0].unique().tolist() == [1.0]
        assert future.value()[0].device == torch.device("late:0")
        with dist.distributed_c10d._coalescing_manager(device=torch.device("late:0"), async_ops=True) as manager:
            dist.broadcast(tensor, 0, async_op=True)
            dist.broadcast(torch.ones(3), 0, async_op=True)
        manager.wait()
        return tensor.cpu()[-1].item()

    assert on_late(2, body) == [2.0, 2.0]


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
    on_late(2, lambda rank, native: ddp_trains_as_on_the_cpu(rank, "late:0", hidden=512, steps=3))


# ---- what does not work says so -------------------------------------------------------------------------


def test_what_cannot_work_says_what_to_do():
    def body(rank, native):
        tensor = filled(10, 1.0)
        native.capture(True)
        captured = error_of(lambda: dist.all_reduce(tensor))
        native.capture(False)
        mixed = error_of(lambda: dist.all_gather([torch.zeros(10)] * 2, tensor))
        meta = error_of(lambda: dist.all_gather([torch.zeros(10, device="meta")] * 2, tensor))
        dist.all_reduce(tensor)  # and the group is whole
        assert tensor[0].item() == 2.0
        return captured[:2], mixed[:2], meta[:2]

    captured, mixed, meta = on_late(2, body)[0]
    assert captured[0] == "NotImplementedError" and "captured into a graph" in captured[1] and "NCCL" in captured[1]
    assert mixed[0] == "ValueError" and "late:0" in mixed[1] and "cpu" in mixed[1]
    assert meta[0] == "ValueError" and "got one on meta" in meta[1]


def test_a_death_is_named_by_what_waits_on_the_device():
    def body(rank, native):
        tensor = filled(SIZES[2], 1.0)
        dist.all_reduce(tensor)
        if rank == 1:
            kill_self()
        works = [dist.all_reduce(tensor, async_op=True) for _ in range(3)]
        return [error_of(work.wait)[:2] for work in works]

    for kind, message in on_late(2, body, expect_killed=[1])[0]:
        assert kind == "DistBackendError" and "rank 1" in message, message


def test_a_device_that_hangs_is_an_error_on_every_rank():
    def body(rank, native):
        native.hang(rank == 1)
        works = [dist.all_reduce(filled(SIZES[2], 1.0), async_op=True) for _ in range(2)]
        errors = [error_of(work.wait)[:2] for work in works]
        native.hang(False)
        return errors

    for errors in on_late(2, body, timeout=2.0):
        for kind, message in errors:
            # Whoever sees it first, the device's thread or the group, names the culprit.
            named = "late:0 did not come" in message or "rank 1" in message or "missing ranks: 1" in message
            assert kind == "DistBackendError" and named, message


def test_a_group_that_has_served_a_device_gives_its_thread_back():
    def body(rank, native):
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

    for before, after in on_late(2, body):
        assert after <= before


def test_a_call_without_a_work_lets_the_stream_wait_and_not_the_host():
    """As FSDP2 calls its reduce-scatter."""

    def body(rank, native):
        tensor = filled(SIZES[1], 1.0)
        dist.all_reduce(tensor)
        if rank == 1:
            time.sleep(2)
        began = time.monotonic()
        for _ in range(3):
            dist.all_reduce(tensor)
        called = time.monotonic() - began
        return called, tensor.cpu().unique().tolist()

    (called, early), (_, late_one) = on_late(2, body)
    assert called < 1, "the host waited for the other rank"
    assert early == late_one == [16.0]


def test_an_operation_that_the_stream_waits_for_may_fail():
    def body(rank, native):
        tensor = filled(SIZES[1], 1.0)
        dist.all_reduce(tensor)
        if rank == 1:
            kill_self()
        dist.all_reduce(tensor)  # nobody comes
        torch.accelerator.synchronize()
        return error_of(lambda: dist.all_reduce(tensor))[:2]

    kind, message = on_late(2, body, expect_killed=[1])[0]
    assert kind == "DistBackendError" and "rank 1" in message, message


def test_a_device_whose_streams_cannot_wait_has_the_host_wait():
    def body(rank, native):
        native.waits(False)
        tensor = filled(SIZES[1], 1.0)
        dist.all_reduce(tensor)
        return tensor.cpu().unique().tolist()

    assert on_late(2, body) == [[2.0]] * 2


def test_what_streams_wait_for_may_be_of_any_kind():
    """A long operation, of which pieces are still to come, does not end up behind what waits for it."""

    def body(rank, native):
        tensor, moved = filled(4 * SIZES[2], 1.0), filled(2000, rank + 1.0)
        results = torch.zeros(2000, device="late:0")
        for _ in range(2):
            dist.all_reduce(tensor)
            dist.all_to_all_single(results, moved)
            dist.all_reduce(moved)
        return tensor.cpu().unique().tolist(), results.cpu()[[0, -1]].tolist(), moved.cpu().unique().tolist()

    assert on_late(2, body) == [([4.0], [3.0, 3.0], [6.0])] * 2


def test_a_device_that_refuses_to_say_has_not_copied():
    """As CUDA refuses while another thread captures a graph."""

    def body(rank, native):
        tensor, moved = filled(SIZES[1], rank + 1.0), filled(2, 0.0)
        native.refuse(3)
        dist.all_reduce(tensor, async_op=True).wait()  # through shared memory
        left = native.refuse(3)
        dist.all_to_all_single(moved, filled(2, rank + 1.0), async_op=True).wait()  # through pinned memory
        return left, native.refuse(0), tensor.cpu().unique().tolist(), moved.tolist()

    assert on_late(2, body) == [(0, 0, [3.0], [1.0, 2.0])] * 2


def test_a_barrier_waits_for_the_device_that_is_given_or_was_used():
    def body(rank, native):
        def done_after_barrier(**options):
            tensor = filled(1, 7.0)
            dist.barrier(**options)
            return ctypes.c_float.from_address(tensor.data_ptr()).value == 7.0  # as another process would look

        unknown, given = done_after_barrier(), done_after_barrier(device_ids=[0])
        bound = done_after_barrier(group=dist.new_group([0, 1], device_id=torch.device("late:0")))
        dist.all_reduce(filled(1, 1.0))
        return unknown, given, bound, done_after_barrier()

    # The first is the control: this device does nothing by itself.
    assert on_late(2, body) == [(False, True, True, True)] * 2


def test_of_two_names_each_says_whether_tags_count():
    def body(rank, native):
        if rank == 0:
            works = [dist.isend(torch.full((1,), float(tag)), 1, tag=tag) for tag in (1, 2)]
            works += [dist.isend(filled(1, float(tag)), 1, tag=tag) for tag in (3, 4)]
            return [work.wait() for work in works]
        received = [torch.zeros(1), torch.zeros(1), filled(1, 0.0), filled(1, 0.0)]
        for tensor, tag in zip(received, (2, 1, 4, 3), strict=True):
            dist.recv(tensor, 0, tag=tag)
        return [tensor.item() for tensor in received]

    assert on_late(2, body, backend="cpu:gloo,late:nccl")[1] == [2.0, 1.0, 3.0, 4.0]


def test_the_rest_of_the_package_asks_a_group_for_its_devices():
    def body(rank, native):
        largest = Ranks(None).largest(torch.tensor([rank])).item()
        return job.should_suspend_together(), largest, firefly.stats()["operations"]["allreduce"]["calls"]

    assert on_late(2, body, backend="late:ffreduce") == [(False, 1, 2)] * 2
