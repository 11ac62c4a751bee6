"""Real trainers on ffreduce: same numbers as gloo, and everything that they call exists."""

import contextlib
import io
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import torch._dynamo  # DDP imports it at its first use, which is slow: once here instead of in every rank
import torch.distributed as dist
from harness import BACKEND, OURS, run, needs_torch
from torch import nn


def losses(backend, world, steps=8, **ddp_options):
    def body(rank):
        group = dist.new_group(list(range(world)), backend=backend)
        torch.manual_seed(0)
        net = nn.Sequential(
            nn.Conv2d(1, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten(), nn.Linear(1024, 10)
        )
        ddp = nn.parallel.DistributedDataParallel(net, process_group=group, bucket_cap_mb=0.02, **ddp_options)
        optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
        torch.manual_seed(rank + 1)
        seen = []
        for _ in range(steps):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(ddp(torch.randn(8, 1, 8, 8)), torch.randint(0, 10, (8,)))
            loss.backward()
            optimizer.step()
            seen.append(loss.item())
        return seen, torch.cat([p.detach().flatten() for p in net.parameters()]).tolist()

    return run(world, body)


@pytest.mark.skipif(not OURS, reason="compares with gloo")
def test_ddp_on_two_ranks_equals_gloo_bit_for_bit():
    ours, theirs = losses("ffreduce", 2), losses("gloo", 2)
    assert ours == theirs


@pytest.mark.skipif(not OURS, reason="compares with gloo")
def test_ddp_on_three_ranks_follows_gloo_and_agrees_across_ranks():
    ours, theirs = losses("ffreduce", 3), losses("gloo", 3)
    for rank in range(3):
        assert ours[rank][1] == ours[0][1], "the ranks' weights differ"
        assert ours[rank][0] == pytest.approx(theirs[rank][0], rel=1e-4)
    assert losses("ffreduce", 3) == ours, "a second run gives other bits"


def test_ddp_options_and_hooks():
    def body(rank):
        from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
        from torch.distributed.algorithms.join import Join

        torch.manual_seed(0)
        net = nn.Linear(20, 20)
        ddp = nn.parallel.DistributedDataParallel(net, gradient_as_bucket_view=True)
        ddp.register_comm_hook(None, default_hooks.bf16_compress_hook)
        for _ in range(3):
            ddp(torch.ones(2, 20) * (rank + 1)).sum().backward()
        grads = [torch.zeros_like(net.weight) for _ in range(2)]
        dist.all_gather(grads, net.weight.grad)
        assert torch.equal(grads[0], grads[1])

        uneven = nn.parallel.DistributedDataParallel(nn.Linear(4, 4))
        with Join([uneven]):
            for _ in range(3 + rank):
                uneven(torch.ones(1, 4)).sum().backward()
        unused = nn.parallel.DistributedDataParallel(
            nn.ModuleDict({"a": nn.Linear(4, 4), "b": nn.Linear(4, 4)}), find_unused_parameters=True
        )
        unused.module.forward = lambda x: unused.module["a"](x)
        unused(torch.ones(1, 4)).sum().backward()

    run(2, body)


@pytest.mark.skipif(not OURS, reason="compares with gloo")
@needs_torch(15)
def test_ddp_hooks_that_wait_or_average_later_train_as_on_gloo():
    from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook, powerSGD_hook, quantization_hooks

    def power(group):
        return powerSGD_hook.PowerSGDState(group, start_powerSGD_iter=2, min_compression_rate=1)

    hooks = [
        (power, powerSGD_hook.powerSGD_hook),
        (lambda group: group, quantization_hooks.quantization_pertensor_hook),
        (lambda group: group, quantization_hooks.quantization_perchannel_hook),
        (lambda group: post_localSGD_hook.PostLocalSGDState(group, group, 2), post_localSGD_hook.post_localSGD_hook),
    ]

    def trained(rank, group, state, hook):
        torch.manual_seed(0)
        ddp = nn.parallel.DistributedDataParallel(nn.Linear(32, 32), process_group=group)
        ddp.register_comm_hook(state(group), hook)
        optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
        torch.manual_seed(rank + 1)
        for _ in range(5):
            optimizer.zero_grad()
            ddp(torch.randn(4, 32)).square().mean().backward()
            optimizer.step()
        return ddp.module.weight.tolist()

    def body(rank):
        groups = dist.group.WORLD, dist.new_group(backend="gloo")
        for state, hook in hooks:
            ours, theirs = (trained(rank, group, state, hook) for group in groups)
            assert ours == theirs, hook.__name__

    run(2, body)


def test_zero_redundancy_optimizer():
    def body(rank):
        from torch.distributed.optim import ZeroRedundancyOptimizer

        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(16, 32), nn.Linear(32, 4))
        plain = nn.Sequential(nn.Linear(16, 32), nn.Linear(32, 4))
        plain.load_state_dict(net.state_dict())
        ddp = nn.parallel.DistributedDataParallel(net)
        sharded = ZeroRedundancyOptimizer(ddp.parameters(), torch.optim.Adam, lr=0.01)
        whole = torch.optim.Adam(plain.parameters(), lr=0.01)
        for step in range(3):
            data = torch.full((2, 16), float(step + 1))
            for model, optimizer in ((ddp, sharded), (plain, whole)):
                optimizer.zero_grad()
                model(data).sum().backward()
                optimizer.step()
        for one, other in zip(net.parameters(), plain.parameters()):
            torch.testing.assert_close(one, other)
        sharded.consolidate_state_dict(0)

    run(2, body)


@pytest.mark.parametrize("half", [False, True])
def test_fsdp2(half):
    def body(rank):
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        mesh = init_device_mesh("cpu", (2,))
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 8))
        plain = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 8))
        plain.load_state_dict(net.state_dict())
        policy = (
            MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
            if half
            else MixedPrecisionPolicy()
        )
        for layer in net:
            if isinstance(layer, nn.Linear):
                fully_shard(layer, mesh=mesh, mp_policy=policy)
        fully_shard(net, mesh=mesh, mp_policy=policy)
        sharded = torch.optim.SGD(net.parameters(), lr=0.1)
        whole = torch.optim.SGD(plain.parameters(), lr=0.1)
        for step in range(3):
            torch.manual_seed(10 + step)
            data = torch.randn(4, 32)
            for model, optimizer in ((net, sharded), (plain, whole)):
                optimizer.zero_grad()
                model(data).float().square().mean().backward()
                optimizer.step()
        norm = nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        assert norm.full_tensor() > 0
        tolerance = dict(rtol=5e-2, atol=5e-3) if half else dict(rtol=1e-5, atol=1e-6)
        for one, other in zip(net.parameters(), plain.parameters()):
            torch.testing.assert_close(one.full_tensor(), other, **tolerance)

    if BACKEND != "gloo":
        run(2, lambda rank: _as_default_for_cpu(body, rank))
    else:
        run(2, body)


def _as_default_for_cpu(body, rank):
    dist.Backend.default_device_backend_map["cpu"] = BACKEND
    return body(rank)


def test_tensor_parallel():
    def body(rank):
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

        dist.Backend.default_device_backend_map["cpu"] = BACKEND
        mesh = init_device_mesh("cpu", (2,))
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 8))
        want = net(torch.ones(2, 16))
        parallelize_module(net, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
        torch.testing.assert_close(net(torch.ones(2, 16)), want)

    run(2, body)


SCRIPT = """
import sys, torch, torch.distributed as dist
rank, names, path = int(sys.argv[1]), sys.argv[2], sys.argv[3]
for name in names.split(","):
    dist.init_process_group(name, init_method="file://" + path + name, rank=rank, world_size=2)
    tensor = torch.ones(10)
    dist.all_reduce(tensor)
    assert tensor.tolist() == [2.0] * 10 and dist.get_backend() == name
    dist.barrier()
    torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))(torch.ones(1, 4)).sum().backward()
    print(type(dist.group.WORLD._get_backend(torch.device("cpu"))).__name__)
    if name != names.split(",")[-1]:  # the last one is left as it is, as many trainers do
        dist.destroy_process_group()
"""


@pytest.mark.skipif(not OURS, reason="about ffreduce's names")
@pytest.mark.parametrize("names, install_as", [("ffreduce", ""), ("nccl,nccl-lazy,gloo", "nccl, nccl-lazy, gloo")])
def test_backend_names_without_an_import(tmp_path, names, install_as):
    environment = dict(os.environ, FIREFLY_INSTALL_AS=install_as)
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", SCRIPT, str(rank), names, str(tmp_path / "store")],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for rank in range(2)
    ]
    try:
        for rank in ranks:
            out, err = rank.communicate(timeout=60)
            assert rank.returncode == 0, err
            assert out.split() == ["FireflyBackend"] * len(names.split(",")), out
    finally:
        [rank.kill() for rank in ranks]


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return str(probe.getsockname()[1])


def test_the_quickstart_trainer_runs_and_resumes(tmp_path):
    pytest.importorskip("sklearn")
    data, checkpoint = tmp_path / "digits", tmp_path / "run"
    subprocess.run(
        [sys.executable, "-m", "firefly.examples.prepare_digits", "--out", str(data)], check=True, timeout=60
    )

    def train(epochs, layout):
        environment = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port()}

        def body(rank):
            from firefly.examples import digits_ddp

            os.environ.update(environment)
            sys.argv = [
                *["digits_ddp", "--data", str(data), "--checkpoint", str(checkpoint), "--backend", BACKEND],
                *["--epochs", str(epochs), "--width", "16", "--layout", layout],
            ]
            with contextlib.redirect_stdout(io.StringIO()) as out:
                digits_ddp.main()
            return out.getvalue()

        return json.loads(run(2, body, init=False)[0].strip().splitlines()[-1])

    first = train(1, "files")
    assert first["steps"] == first["steps_this_run"] == 44 and first["bytes_written"] > 0
    second = train(4, "packed")
    assert second["resumed_at"] == 44 and second["steps_this_run"] == 132
    assert second["accuracy"] > 0.2  # a tenth would be chance
    if OURS:
        assert second["allreduce_calls"] > 44 and second["shm_bytes"] > 0
    assert [path.name for path in sorted(Path(checkpoint).glob("*"))] == ["step-00000150.pt", "step-00000176.pt"]
