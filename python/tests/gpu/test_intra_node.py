"""FIREFLY_INTRA_NODE=nccl: NCCL within a node, ffreduce across nodes."""

import os

import firefly
import pytest
import torch
import torch.distributed as dist
from gpu_harness import filled, on_gpus, standin_only, values
from harness import error_of
from torch.distributed.device_mesh import init_device_mesh

pytestmark = standin_only


def carriers(group):
    """The backends of CPU and of GPU tensors, after checking that both sum correctly."""
    for tensor in (torch.ones(10), filled(10, 1.0)):
        dist.all_reduce(tensor, group=group)
        assert values(tensor) == [group.size()]
    return tuple(group._get_backend(torch.device(kind)).name().rstrip("2") for kind in ("cpu", "cuda"))


def two_per_node(rank):
    return {"FIREFLY_INTRA_NODE": "nccl", "FIREFLY_NODE_ID": f"node{rank // 2}"}


@pytest.mark.parametrize(("name", "binds_device"), [("ffreduce", False), ("nccl", True)])
def test_groups_within_a_node_get_nccl(name, binds_device):
    def body(rank):
        firefly.install_as("nccl") if name == "nccl" else None
        dist.init_process_group(name, device_id=torch.device("cuda", rank) if binds_device else None)
        mesh = init_device_mesh("cuda", (2, 2), mesh_dim_names=("across", "within"))
        found = [carriers(group) for group in (dist.group.WORLD, mesh.get_group("across"), mesh.get_group("within"))]
        dist.barrier(mesh.get_group("within"))
        return found

    ours = ("ffreduce", "ffreduce")
    assert on_gpus(4, body, backend=None, environment=two_per_node) == [[ours, ours, ("ffreduce", "nccl")]] * 4


def test_a_job_on_one_node_uses_nccl_for_all_gpu_tensors():
    def body(rank):
        dist.init_process_group("ffreduce", device_id=torch.device("cuda", rank))
        first, split = dist.new_group([0]), dist.split_group(split_ranks=[[0, 1]])
        return {carriers(group) for group in [dist.group.WORLD, split] + [first] * (rank == 0)}

    assert on_gpus(2, body, backend=None, environment=two_per_node) == [{("ffreduce", "nccl")}] * 2


def test_the_default_is_ffreduce_and_other_values_are_rejected():
    def body(rank):
        found = carriers(dist.group.WORLD)
        os.environ["FIREFLY_INTRA_NODE"] = "nvlink"
        return found, error_of(dist.new_group)[1]

    for found, message in on_gpus(2, body):
        assert found == ("ffreduce", "ffreduce") and "set it to nccl or ffreduce" in message
