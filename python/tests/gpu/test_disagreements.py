"""Ranks that disagree about a tensor or the backend's name get the right values or an error."""

import firefly
import pytest
import torch
import torch.distributed as dist
from gpu_harness import on_gpus
from harness import RankFailed

ELEMENTWISE = {
    "all_reduce": lambda tensor, group: dist.all_reduce(tensor, group=group),
    "broadcast": lambda tensor, group: dist.broadcast(tensor, 1, group),
    "reduce": lambda tensor, group: dist.reduce(tensor, 0, group=group),
}


def halves(tensor):
    return list(tensor.clone().chunk(2))


def message(tensor, group):
    return dist.send(tensor, 0, group) if dist.get_rank() else dist.recv(tensor, 1, group)


OPERATIONS = ELEMENTWISE | {
    "all_gather": lambda tensor, group: dist.all_gather(halves(tensor), halves(tensor)[0], group),
    "reduce_scatter": lambda tensor, group: dist.reduce_scatter(halves(tensor)[0], halves(tensor), group=group),
    "all_to_all": lambda tensor, group: dist.all_to_all_single(tensor.clone(), tensor, group=group),
    "gather": lambda tensor, group: dist.gather(halves(tensor)[0], None if dist.get_rank() else halves(tensor), 0, group),
    "scatter": lambda tensor, group: dist.scatter(halves(tensor)[0], halves(tensor) if dist.get_rank() else None, 1, group),
    "message": message,
    "large message": lambda tensor, group: message(tensor.repeat(10_000), group),
}


def errors_of_rank_0(operations, tensor_of, **options):
    """Rank 0 receives data in every operation. A rank that only sends may succeed."""

    def body(rank):
        errors = {}
        for name, operation in operations.items():
            group = dist.new_group()
            try:
                operation(tensor_of(rank), group)
            except dist.DistBackendError as error:
                errors[name] = str(error)
            firefly.clear_failure()
            dist.barrier()
        return errors

    errors = on_gpus(2, body, **options)[0]
    assert list(errors) == list(operations)
    return errors.values()


def image(rank):
    return torch.ones(2, 3, 4, 5).to(memory_format=torch.channels_last if rank else torch.contiguous_format).cuda()


@pytest.mark.parametrize("nodes", [1, 2])
def test_different_memory_formats_on_devices_are_an_error(nodes):
    for error in errors_of_rank_0(ELEMENTWISE, image, environment=lambda rank: {"FIREFLY_NODE_ID": str(rank % nodes)}):
        assert "different memory formats" in error, error


def test_different_memory_formats_end_stream_ordered_collectives(monkeypatch):
    monkeypatch.setenv("FIREFLY_REDUCE_STREAMS", "1")

    def body(rank):
        dist.all_reduce(image(rank))
        torch.cuda.synchronize()

    with pytest.raises(RankFailed, match="different memory formats"):
        on_gpus(2, body)


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_different_types_of_one_size_are_an_error(device):
    def tensor_of(rank):
        return torch.ones(10, dtype=torch.int32 if rank else torch.float32).to(device)

    for error in errors_of_rank_0(OPERATIONS, tensor_of):
        assert "f32" in error and "i32" in error, error


def test_sums_do_not_depend_on_the_backends_name():
    """With three ranks on a node, the canonical tree differs from a sum by nodes."""

    def body(rank):
        firefly.install_as("nccl")
        own, sums = torch.randn(1000, generator=torch.Generator().manual_seed(rank)), []
        for name, device in (("ffreduce", "cpu"), ("ffreduce", "cuda"), ("nccl", "cuda")):
            sums.append(own.to(device, copy=True))
            dist.all_reduce(sums[-1], group=dist.new_group(backend=name))
        return all(torch.equal(each.cpu(), sums[0]) for each in sums)

    assert all(on_gpus(5, body, environment=lambda rank: {"FIREFLY_NODE_ID": str(rank // 3)}))
