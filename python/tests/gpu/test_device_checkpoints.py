"""Checkpoints of tensors on devices."""

import mmap
import os
import shutil

import cuda_standin as standin
import pytest
import torch
import torch.distributed as dist
from firefly.checkpoint import Checkpoints, RandomState
from firefly.checkpoint.device_copy import _copy_stream
from firefly.checkpoint.memory import SharedFile
from firefly.data import Batches
from gpu_harness import filled, on_gpus, standin_only, values
from harness import run
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

pytestmark = standin_only
MIB = 1 << 20


@pytest.fixture(autouse=True)
def shared_memory(monkeypatch):
    path = f"/dev/shm/firefly-test-{os.getpid()}"
    monkeypatch.setenv("FIREFLY_SHADOW", path)
    yield
    shutil.rmtree(path, ignore_errors=True)


def alone(body):
    return on_gpus(1, lambda rank: body(), backend=None)[0]


def test_save_and_load_wait_for_every_device_of_the_state(tmp_path):
    def body():
        state = {"here": filled(1000, 1.0), "there": torch.ones(10, 100, device="cuda:1").t(), "host": torch.ones(3)}
        checkpoints = Checkpoints(tmp_path)
        for step in (1, 2):
            with torch.cuda.device(1):
                standin.keep_busy(0.2)
            for tensor in state.values():
                tensor.fill_(step)
            checkpoints.save(step, state)
        for tensor in state.values():
            tensor.fill_(3)  # while the checkpoint is written
        with torch.cuda.device(1):
            standin.keep_busy(0.2)
        checkpoints.load(state)
        assert torch.cuda.current_stream(1).query(), "the next save could overwrite the buffer that is being loaded"
        return [values(tensor) for tensor in state.values()]

    assert alone(body) == [[2.0]] * 3


def tensor_parallel(model):
    mesh = init_device_mesh("cuda", (dist.get_world_size(),))
    return parallelize_module(model, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})


def trainer(wrap, seed, dropout=0.0):
    torch.manual_seed(seed)
    model = wrap(nn.Sequential(nn.Linear(3, 10), nn.Dropout(dropout), nn.Linear(10, 5)).cuda())
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters(), lr=0.01)}


def train(state, batch):
    loss = state["model"](batch.cuda()).square().mean()
    state["optimizer"].zero_grad()
    loss.backward()
    state["optimizer"].step()
    return loss.detach()


@pytest.mark.slow
def test_each_plan_loads_what_another_has_saved(tmp_path):
    def body(rank, wrap, step):
        standin.set_delays(rank + step)
        state, checkpoints = trainer(wrap, seed=step), Checkpoints(tmp_path)
        if step == 1:
            train(state, torch.ones(4, 3))
        else:
            assert checkpoints.load(state) == step - 1
        checkpoints.save(step, state)
        checkpoints.wait()
        moments = state["optimizer"].state
        tensors = [t for p in state["model"].parameters() for t in (p, moments[p]["exp_avg"], moments[p]["exp_avg_sq"])]
        assert all(tensor.is_cuda for tensor in tensors)
        return [(t.full_tensor() if isinstance(t, DTensor) else t).tolist() for t in tensors]

    plans = [(2, DistributedDataParallel), (3, fully_shard), (2, tensor_parallel), (1, lambda model: model)]
    results = []
    for step, (world, wrap) in enumerate(plans, 1):
        results += on_gpus(world, lambda rank, wrap=wrap, step=step: body(rank, wrap, step))
    assert all(result == results[0] for result in results)


def test_a_resumed_run_has_the_batches_and_dropout_of_an_uninterrupted_one(tmp_path):
    def body(rank, resumes):
        standin.set_delays(rank + resumes)
        batches = Batches(torch.arange(120.0).reshape(40, 3) / 100, 4, pin_memory=True)
        state = trainer(fully_shard, seed=resumes, dropout=0.5) | {"data": batches, "random": RandomState()}
        checkpoints = Checkpoints(tmp_path)

        def steps():
            return [train(state, batch) for _, batch in zip(range(3), batches, strict=False)]

        if resumes:
            assert checkpoints.load(state) == 3
        else:
            steps()
            checkpoints.save(3, state)
        losses = steps()  # in the first run, while the checkpoint is written
        checkpoints.wait()
        return [loss.item() for loss in losses]

    assert on_gpus(2, lambda rank: body(rank, resumes=0)) == on_gpus(2, lambda rank: body(rank, resumes=1))


def test_a_state_on_the_host_creates_no_context(tmp_path):
    def body():
        checkpoints, state = Checkpoints(tmp_path), {"tensor": torch.ones(1000), "random": RandomState()}
        checkpoints.save(1, state)
        checkpoints.follow(2, state, still=False)
        checkpoints.load(state)
        return standin.contexts(), standin.pinned_bytes()

    assert run(1, lambda rank: body(), init=False) == [(set(), 0)]


def test_only_the_ranks_share_is_pinned_and_only_while_it_is_needed(tmp_path):
    def body(rank):
        state = {"replicated": filled(10 * MIB // 4, 1.0)}
        first, second = (Checkpoints(tmp_path, shadow=False) for _ in range(2))
        first.save(1, state)
        first.wait()
        pinned = [standin.pinned_bytes(), standin.pageable_bytes()]
        del first
        second.load(state)
        pinned.append(standin.pinned_bytes())
        second.save(2, state)
        second.wait()
        return [*pinned, standin.pinned_bytes()], standin.contexts()

    for rank, ((saving, pageable, loading, saving_again), contexts) in enumerate(on_gpus(2, body)):
        assert 5 * MIB < saving == saving_again < 5.1 * MIB
        assert pageable == loading == 0
        assert contexts == {rank}


def test_a_failed_registration_warns_and_still_saves(tmp_path):
    def body():
        standin.fail_registration(True)
        checkpoints, state = Checkpoints(tmp_path), {"tensor": filled(1000, 2.0)}
        with pytest.warns(UserWarning, match="cannot register checkpoint memory with cuda:0"):
            checkpoints.save(1, state)
        checkpoints.load(state := {"tensor": filled(1000, 0.0)})
        return values(state["tensor"])

    assert alone(body) == [2.0]


class Counter(nn.Module):
    """Its buffer counts forward passes. With SGD at rate 1, its weights count optimizer steps."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1000))
        self.register_buffer("passes", torch.zeros(10))

    def forward(self):
        self.passes += 1
        return -self.weight.sum()


def test_the_in_memory_copy_blocks_only_the_optimizers_kernels(tmp_path):
    def body():
        model = Counter().cuda()
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        checkpoints, state = Checkpoints(tmp_path), {"model": model, "optimizer": optimizer}

        def backward():
            optimizer.zero_grad()
            model().backward()

        for step in (1, 2, 3):  # loads the kernels and registers both slots
            backward()
            optimizer.step()
            if step < 3:
                checkpoints.follow(step, state, still=False)
        pageable = standin.pageable_bytes()
        copies = _copy_stream(model.weight.device)
        with standin.held(torch.cuda.ExternalStream(copies.native_handle)):
            checkpoints.follow(3, state)
            assert standin.pageable_bytes() == pageable
            backward()
            assert values(model.passes) == [4.0], "the next step runs beside the copy"
            optimizer.step()
            with torch.cuda.stream(torch.cuda.Stream()):
                assert values(model.weight.detach()) == [3.0], "the optimizer waits for the copy"
            assert Checkpoints(tmp_path).load({"model": Counter()}) == 2, "an incomplete copy is not valid"
        checkpoints._in_memory.wait()
        assert values(model.weight.detach()) == [4.0]
        return Checkpoints(tmp_path).load(state), values(model.weight.detach()), values(model.passes)

    assert alone(body) == (3, [3.0], [3.0])


def test_a_host_that_runs_ahead_skips_no_step(tmp_path):
    def body(rank):
        standin.set_delays(rank, max_seconds=0.005)
        torch.manual_seed(0)
        model = fully_shard(nn.Linear(64, 64).cuda())
        optimizer = torch.optim.AdamW(model.parameters())  # its step counts are on the host
        checkpoints, state = Checkpoints(tmp_path), {"model": model, "optimizer": optimizer}
        for step in range(1, 6):
            model(filled(64, 1.0)).sum().backward()
            optimizer.step()
            standin.keep_busy(0.05)
            checkpoints.follow(step, state)
            assert checkpoints._in_memory.step == step
        expected = model.weight.to_local().clone()
        optimizer.step()
        checkpoints._in_memory.wait()
        dist.barrier()
        assert checkpoints.load(state) == 5
        assert torch.equal(model.weight.to_local(), expected) and optimizer.state[model.weight]["step"] == 5
        return standin.contexts()

    assert on_gpus(2, body) == [{0}, {1}]


def test_a_file_that_grows_is_registered_again(tmp_path):
    """A registration keeps the old pages, also those that truncation has removed from the file."""

    def body():
        file, device = SharedFile(str(tmp_path / "file")), torch.device("cuda:0")
        pinned = []
        for pages in (4, 2, 3, 8):
            file.reserve(pages * mmap.PAGESIZE, device)
            pinned.append(standin.pinned_bytes() // mmap.PAGESIZE)
        file.close()
        return pinned, standin.pinned_bytes()

    assert alone(body) == ([4, 4, 3, 8], 0)


def test_tensors_that_differ_by_rank_are_found_on_the_device(tmp_path):
    def body(rank):
        state, checkpoints = {"equal": filled(1001, 1.0).half(), "own": filled(1000, 1.0)}, Checkpoints(tmp_path)
        checkpoints.save(1, state)
        state["own"][-1:].fill_(1.0 + rank)
        checkpoints.save(2, state)
        state["own"].zero_()
        checkpoints.load(state)
        return values(state["own"])

    assert on_gpus(2, body) == [[1.0], [1.0, 2.0]]
    assert alone(lambda: Checkpoints(tmp_path).load({"equal": filled(1001, 0.0).half()})) == 2
