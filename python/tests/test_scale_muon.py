"""Muon on sharded parameters, compared with one process."""

import copy

import pytest
import torch
import torch._dynamo  # optimizers import it at their first use, which is slow: once here instead of in every rank
from firefly import scale
from firefly.scale.muon import Muon, owners
from harness import run
from torch import nn
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.optim import SGD


def model():
    torch.manual_seed(2)
    # Rows that do not divide, fewer rows than ranks, tall and wide ones.
    return nn.Sequential(
        nn.Linear(6, 7), nn.Tanh(), nn.Linear(7, 16), nn.Linear(16, 3), nn.Tanh(), nn.Linear(3, 16, bias=False)
    )


def make(params):
    return Muon(params, lr=0.1, others=lambda rest: SGD(rest, lr=0.01))


def test_the_steps_of_one_process_bit_for_bit():
    def body(rank):
        for plan in "zero=3", "zero=1 copies=2", "tp=2 zero=2":
            whole = model()
            sharded, optimizer = scale.start(plan).shard(copy.deepcopy(whole), make)
            matrices = torch.optim.Muon([param for param in whole.parameters() if param.ndim == 2], lr=0.1)
            vectors = SGD([param for param in whole.parameters() if param.ndim == 1], lr=0.01)
            wanted = dict(whole.named_parameters())
            for step in range(3):
                for name, param in sharded.named_parameters():
                    grad = torch.randn(param.shape, generator=torch.Generator().manual_seed(step))
                    wanted[name.removeprefix("module.")].grad = grad
                    param.grad = grad.clone()
                    if isinstance(param, DTensor):
                        param.grad = distribute_tensor(grad, param.device_mesh, param.placements, src_data_rank=None)
                matrices.step()
                vectors.step()
                optimizer.step()
                if step == 1:
                    optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
            for name, param in sharded.named_parameters():
                param = param.full_tensor() if isinstance(param, DTensor) else param
                assert torch.equal(param, wanted[name.removeprefix("module.")]), (plan, name)

    run(4, body)


def test_the_work_is_shared():
    shapes = [torch.Size(shape) for shape in ((8, 8), (8, 8), (8, 8), (8, 8), (16, 8), (16, 8))]
    assert sorted(owners(shapes, 2)) == [0, 0, 0, 1, 1, 1]
    assert sorted(owners(shapes[:4], 4)) == [0, 1, 2, 3]


def test_parameters_without_an_optimizer_are_an_error():
    with pytest.raises(ValueError, match="3 parameters are not; pass their optimizer as `others`"):
        Muon(model().parameters())
