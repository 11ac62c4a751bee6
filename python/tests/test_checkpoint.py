"""firefly.checkpoint with real models, ranks and files."""

import atexit
import os
import random
import resource
import select
import signal
import time
import warnings
from pathlib import Path

import numpy as np
import pytest
import torch
import torch._dynamo  # DDP and optimizers import it at their first use, which is slow: once here instead of in every rank
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from firefly.checkpoint import (
    CheckpointError,
    Checkpoints,
    RandomState,
    export_safetensors,
    import_safetensors,
)
from firefly.checkpoint.dcp import StorageReader, StorageWriter
from firefly.data import Batches
from harness import error_of, kill_self, run
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel


def net(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 11), nn.BatchNorm1d(11, momentum=None), nn.Linear(11, 700), nn.Linear(700, 5))


def train(model, optimizer, steps=1, seed=0):
    """Every rank gets the same data, so the ranks' mean equals the result of one rank."""
    generator = torch.Generator().manual_seed(seed)
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(4, 6, generator=generator)).square().sum().backward()
        optimizer.step()


def whole(tensor):
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def snapshot(model, optimizer):
    """All tensors of the whole model and its optimizer, in order."""
    inner = getattr(optimizer, "optim", optimizer)
    found = [whole(each).clone() for each in model.state_dict().values()]
    for parameter in model.parameters():
        if parameter in inner.state:
            found += [whole(each).clone() for _, each in sorted(inner.state[parameter].items())]
    return found


def equal(one, other):
    return len(one) == len(other) and all(torch.equal(a, b) for a, b in zip(one, other, strict=True))


# ---- ways to spread the model over ranks ----


def alone(model):
    return model, torch.optim.AdamW(model.parameters(), lr=1e-2)


def ddp(model):
    model = DistributedDataParallel(model)
    return model, torch.optim.AdamW(model.parameters(), lr=1e-2)


def zero(model):
    model = DistributedDataParallel(model)
    return model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=1e-2)


def fsdp(model):
    for layer in model:
        fully_shard(layer)
    return alone(fully_shard(model))


def hybrid(model):
    return alone(fully_shard(model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("copies", "shards"))))


def tensor_parallel(model):
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    return alone(parallelize_module(model, mesh, {"2": ColwiseParallel(), "3": RowwiseParallel()}))


def both(model):
    """Shards some tensors twice along the same dimension."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    model = parallelize_module(model, mesh["tp"], {"2": ColwiseParallel(), "3": RowwiseParallel()})
    return alone(fully_shard(model, mesh=mesh["dp"]))


def state_of(model, optimizer, **more):
    return {"model": model, "optimizer": optimizer, **more}


def save_first(folder, steps=2):
    """One rank trains and saves."""

    def body(rank):
        model, optimizer = alone(net())
        train(model, optimizer, steps)
        with Saved(folder) as checkpoints:
            checkpoints.save(steps, state_of(model, optimizer, epoch=1))
        return snapshot(model, optimizer)

    return run(1, body)[0]


class Saved(Checkpoints):
    """Waits at the end of the block."""

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.wait()


def test_any_plan_loads_what_any_other_has_saved(tmp_path):
    """One state passes through all plans and stays unchanged."""
    folders = [tmp_path / "first"]
    expected = save_first(folders[0])
    for way, world in ((ddp, 2), (fsdp, 3), (hybrid, 4), (tensor_parallel, 2), (zero, 2), (both, 4), (fsdp, 2)):
        source, target = folders[-1], tmp_path / f"{way.__name__}{world}"
        folders.append(target)

        def body(rank, way=way, source=source, target=target):
            model, optimizer = way(net(seed=rank + 5))
            state = state_of(model, optimizer, epoch=0)
            assert Checkpoints(source).load(state) == 2
            assert state["epoch"] == 1
            with Saved(target) as checkpoints:
                checkpoints.save(2, state)
            return way is zero or equal(snapshot(model, optimizer), expected)

        assert run(world, body) == [True] * world, way.__name__
        parts = [os.path.getsize(target / "step-2.1" / f"{rank}.safetensors") for rank in range(world)]
        assert sum(parts) < 1.5 * os.path.getsize(folders[0] / "step-2.1" / "0.safetensors") + 30_000 * world

    def back(rank):
        model, optimizer = alone(net(seed=5))
        Checkpoints(folders[-1]).load(state_of(model, optimizer))
        same = equal(snapshot(model, optimizer), expected)
        train(model, optimizer)
        return same, snapshot(model, optimizer)

    def undisturbed(rank):
        model, optimizer = alone(net())
        train(model, optimizer, 2)
        train(model, optimizer)
        return snapshot(model, optimizer)

    same, after = run(1, back)[0]
    assert same
    assert equal(after, run(1, undisturbed)[0]), "the resumed run differs from the uninterrupted one"


def test_a_model_within_another_module_has_the_same_names_with_and_without_ddp(tmp_path):
    def body(rank, wrap, step=None):
        # As torch's AveragedModel holds a copy of what was wrapped.
        outer = nn.ModuleDict({"module": wrap(net(seed=rank))})
        optimizer = torch.optim.AdamW(outer.parameters())
        state = {"average": outer, "optimizer": optimizer}
        checkpoints = Checkpoints(tmp_path / "state")
        if step is None:
            assert checkpoints.load(state) == 1
        else:
            train(outer["module"], optimizer)
            checkpoints.save(step, state)
            checkpoints.wait()
        return snapshot(outer, optimizer)

    saved, _ = run(2, lambda rank: body(rank, DistributedDataParallel, step=1))
    assert equal(run(1, lambda rank: body(5, lambda model: model))[0], saved)


def test_a_resumed_run_equals_an_uninterrupted_one(tmp_path):
    """Weights, optimizer, learning rate, data, random numbers."""

    def trainer():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(1, 9), nn.Dropout(0.5), nn.Linear(9, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)
        batches = Batches(torch.rand(40, 1), 4)
        state = state_of(model, optimizer, schedule=schedule, data=batches, random=RandomState(), seen=[])
        return state

    def steps(state, count, checkpoints=None):
        for _, batch in zip(range(count), state["data"], strict=False):
            loss = state["model"](batch).square().mean()
            state["optimizer"].zero_grad()
            loss.backward()
            state["optimizer"].step()
            state["schedule"].step()
            state["seen"] = [*state["seen"], loss.item() + random.random() + np.random.rand()]

    def first(rank):
        state = trainer()
        with Saved(tmp_path) as checkpoints:
            steps(state, 4)
            checkpoints.save(4, state)
            steps(state, 4)  # while it is written
        return state["seen"]

    def second(rank):
        state = trainer()
        assert Checkpoints(tmp_path).load(state) == 4
        steps(state, 4)
        return state["seen"]

    assert run(1, first) == run(1, second)


def test_an_object_that_rejects_its_state_leaves_everything_unchanged(tmp_path):
    def state(length):
        schedule = torch.optim.lr_scheduler.StepLR(torch.optim.SGD([torch.zeros(1)]), 3)
        return {"x": torch.ones(3), "n": 1, "schedule": schedule, "data": Batches(range(length), 2)}

    def body(rank):
        saved = state(10)
        saved["schedule"].last_epoch = 5
        with Saved(tmp_path) as checkpoints:
            checkpoints.save(1, saved)
        other = state(10 + rank) | {"x": torch.zeros(3), "n": 0}
        error = error_of(lambda: Checkpoints(tmp_path).load(other))[:2]
        return error, other["x"].tolist(), other["n"], other["schedule"].last_epoch

    changed = "the data set changed since the state was saved: it had 10 samples and has 11 samples now"
    first, second = run(2, body)
    assert second[0][0] == "ValueError"
    assert second[0][1].startswith(changed)
    assert first[0] == ("CheckpointError", f"rank 1: {second[0][1]}")
    assert first[1:] == second[1:] == ([0.0] * 3, 0, 0)


def test_random_states_of_other_ranks(tmp_path):
    def save(rank):
        torch.manual_seed(rank)
        with Saved(tmp_path) as checkpoints:
            checkpoints.save(0, {"random": RandomState()})
        return torch.rand(1).item()

    def load(rank):
        Checkpoints(tmp_path).load({"random": RandomState()})
        return torch.rand(1).item(), random.random(), np.random.rand()

    saved, loaded = run(2, save), run(3, load)
    assert [each[0] for each in loaded[:2]] == saved
    assert len(set(loaded)) == 3
    assert run(3, load) == loaded


def test_each_rank_can_have_another_part_of_the_model(tmp_path):
    """As in a pipeline. Names are those of the whole model."""

    def stage(rank, ranks):
        layers = {f"layer{n}": nn.Linear(3, 3) for n in range(4) if n * ranks // 4 == rank}
        return alone(nn.ModuleDict(layers))

    def save(rank):
        torch.manual_seed(rank)
        model, optimizer = stage(rank, 2)
        sum(layer(torch.ones(3)).sum() for layer in model.values()).backward()
        optimizer.step()
        with Saved(tmp_path) as checkpoints:
            checkpoints.save(1, state_of(model, optimizer))
        return snapshot(model, optimizer)

    def load(rank):
        model, optimizer = stage(rank, 4)
        Checkpoints(tmp_path).load(state_of(model, optimizer))
        return len(optimizer.state), [whole.clone() for whole in model.state_dict().values()]

    saved, loaded = run(2, save), run(4, load)
    assert [each[0] for each in loaded] == [2] * 4
    assert equal([each for _, part in loaded for each in part], saved[0][:4] + saved[1][:4])


# ---- rejected loads and saves ----


def refused(folder, make=None, expected=None, world=1, **arguments):
    """Checks on each rank that loading fails and changes nothing."""

    def body(rank):
        model, optimizer = alone((make or net)())
        before = snapshot(model, optimizer)
        state = state_of(model, optimizer, epoch=7)
        error = error_of(lambda: Checkpoints(folder).load(state, **arguments))[:2]
        assert equal(snapshot(model, optimizer), before)
        assert state["epoch"] == 7
        return error

    for kind, text in run(world, body):
        assert kind == "CheckpointError", text
        assert expected in text


def test_a_mismatch_is_rejected_before_anything_is_changed(tmp_path):
    save_first(tmp_path)

    def wider():
        return nn.Sequential(*net()[:2], nn.Linear(11, 701), nn.Linear(701, 5))

    def longer():
        return nn.Sequential(*net(), nn.Linear(5, 1))

    refused(tmp_path, wider, "model.2.weight is float32[700, 11] in the checkpoint but float32[701, 11] in the state", world=2)
    refused(tmp_path, lambda: net().double(), "model.0.weight is float32[11, 6] in the checkpoint but float64[11, 6] in the state")
    refused(tmp_path, longer, "it has no model.4.weight; it has no model.4.bias")
    refused(tmp_path, lambda: net()[:3], "it has model.3.bias; it has model.3.weight", world=2)
    refused(tmp_path, None, "has no checkpoint of step 3", step=3)

    def part(rank):
        model = net(seed=1)[:3]
        assert Checkpoints(tmp_path).load({"model": model}, partial=True) == 2
        model, optimizer = alone(net())
        return error_of(lambda: Checkpoints(tmp_path).load({"optimizer": optimizer}))

    assert "put the model itself into the state" in run(1, part)[0][1]

    def another_kind(rank):
        model = net()
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)
        said = error_of(lambda: Checkpoints(tmp_path).load({"model": model, "optimizer": optimizer}))
        return said[1], optimizer.param_groups[0]["lr"]

    ((said, rate),) = run(1, another_kind)
    assert "optimizer was saved by another kind of optimizer: the checkpoint has betas=" in said and rate == 1.0


def test_damage_is_found_and_named(tmp_path):
    def save(rank):
        model, optimizer = ddp(net())
        train(model, optimizer)
        with Saved(tmp_path) as checkpoints:
            checkpoints.save(1, state_of(model, optimizer, epoch=1))
            checkpoints.save(2, state_of(model, optimizer, epoch=1))

    run(2, save)
    file = tmp_path / "step-2.1" / "1.safetensors"
    content = file.read_bytes()
    file.write_bytes(content[:-5000] + bytes([content[-5000] ^ 1]) + content[-4999:])
    refused(tmp_path, None, f"{file} is damaged (checksum mismatch in ", world=2)
    file.write_bytes(content[:-1])
    refused(tmp_path, None, f"{file} is damaged (it has {len(content) - 1} bytes instead of")
    file.write_bytes(b"")
    refused(tmp_path, None, f"{file} is damaged")
    file.write_bytes((tmp_path / "step-1.1" / "1.safetensors").read_bytes())
    refused(tmp_path, None, "it belongs to another checkpoint")
    file.unlink()
    refused(tmp_path, None, f"{file} is damaged (it is missing; rank 1 wrote it)", world=2)

    def earlier(rank):
        return Checkpoints(tmp_path).load({"model": net()}, step=1)

    assert run(1, earlier) == [1]


def test_unsupported_state_raises_on_every_rank(tmp_path):
    def body(rank):
        checkpoints = Checkpoints(tmp_path)
        odd = {"x": object()} if rank == 1 else {"x": 1}
        errors = [error_of(lambda: checkpoints.save(1, odd))]
        errors.append(error_of(lambda: checkpoints.save(rank, {"x": 1})))
        errors.append(error_of(lambda: checkpoints.save(1, {"x": torch.zeros(rank + 1)})))
        checkpoints.save(1, {"x": 1})
        checkpoints.wait()
        return [error[:2] for error in errors]

    first, second = run(2, body)
    assert first[0] == ("CheckpointError", "rank 1: " + second[0][1])
    assert second[0][0] == "TypeError"
    assert second[0][1].startswith("cannot save x, which has type object: a checkpoint holds")
    assert first[1] == second[1] == ("ValueError", "cannot save: the ranks passed different steps, 0 to 1")
    assert first[2] == second[2] == ("ValueError", "x is float32[2] on rank 1 and float32[1] on rank 0")


# ---- failures during a save ----


def test_a_full_disk_is_raised_by_the_next_call_on_every_rank(tmp_path):
    """A file size limit simulates the full disk."""

    def body(rank):
        state = {"x": torch.ones(1 << 20)}
        checkpoints = Checkpoints(tmp_path)
        checkpoints.save(1, state)
        checkpoints.wait()
        if rank == 1:
            signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
            resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, resource.RLIM_INFINITY))
        checkpoints.save(2, state)
        error = error_of(lambda: checkpoints.save(3, state))
        resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
        left = sorted(os.listdir(tmp_path)) if rank == 0 else None
        checkpoints.save(4, state)
        checkpoints.wait()
        return error[:2], left

    (first, left), (second, _) = run(2, body)
    file = tmp_path / "step-2.1.partial" / "1.new"
    advice = "the limit is 1048576 bytes per file: raise it with `ulimit -f`"
    assert second == ("OSError", f"[Errno 27] {file}: File too large (os error 27); {advice}")
    assert first == ("CheckpointError", f"rank 1: {second[1]}")
    assert left == ["run-1", "step-1.1"]
    assert sorted(os.listdir(tmp_path)) == ["run-1", "step-1.1", "step-4.1"]


def test_a_rank_that_dies_leaves_the_previous_checkpoint(tmp_path):
    """The rank dies before it has written its part, so the others cannot commit."""

    def body(rank):
        model, optimizer = ddp(net())
        checkpoints = Checkpoints(tmp_path)
        state = state_of(model, optimizer)
        checkpoints.save(1, state)
        checkpoints.wait()
        dist.barrier()
        if rank == 1:
            checkpoints._start = lambda *_: kill_self()
        checkpoints.save(2, state)
        error = error_of(lambda: checkpoints.save(3, state))
        return error[0], sorted(os.listdir(tmp_path))

    error, left = run(2, body, expect_killed=(1,))[0]
    assert "step-1.1" in left
    assert not {"step-2.1", "step-3.1"} & set(left), error

    def load(rank):
        model, _ = alone(net())
        return Checkpoints(tmp_path).load({"model": model})

    assert run(1, load) == [1]


def test_a_program_that_is_killed_at_any_moment_leaves_a_complete_checkpoint(tmp_path):
    """The latest checkpoint is never older than the one that `wait` confirmed."""

    def save_for_ever(first, promised):
        checkpoints = Checkpoints(tmp_path, keep=1)
        for step in range(first, 1 << 30):
            checkpoints.save(step, {"x": torch.full((1 << 19,), float(step)), "step": step})
            if step % 3 == 0:
                checkpoints.wait()
                os.write(promised, b"%d " % step)

    def body(rank):
        moments = random.Random(1)
        last, seen = 0, set()
        for attempt in range(12):
            read, write = os.pipe()
            child = os.fork()
            if child == 0:
                save_for_ever(last + 1, write)
            os.close(write)
            if attempt % 2:
                # Wait for a confirmed step: on a busy machine, the sleep alone ends before the first save.
                select.select([read], [], [])
            time.sleep(moments.uniform(0, 0.15))
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
            with os.fdopen(read) as promises:
                promised = max([last, *map(int, promises.read().split())])
            state = {"x": torch.zeros(1 << 19), "step": 0}
            last = Checkpoints(tmp_path).load(state) or 0
            assert last >= promised
            assert state["step"] == last
            assert state["x"].unique().tolist() == [last]
            seen.add(last)
        return len(seen)

    assert run(1, body, init=False)[0] >= 6


def test_an_older_attempt_cannot_save_any_more(tmp_path):
    def body(rank):
        state = {"x": torch.ones(3)}

        def attempt(number):
            os.environ.update(FIREFLY_JOB_ID="7", FIREFLY_EPOCH=str(number))
            return Checkpoints(tmp_path)

        old = attempt(1)
        old.save(100, state)
        old.wait()
        new = attempt(2)
        assert new.load(state) == 100
        new.save(101, state)
        new.wait()
        old.save(140, state)
        errors = [error_of(old.wait), error_of(lambda: attempt(1).save(150, state))]
        assert new.load(state) == 101
        return [error[:2] for error in errors]

    for kind, text in run(1, body)[0]:
        assert kind == "CheckpointError"
        assert "cannot save a checkpoint in" in text and "has started saving there" in text


def test_an_exiting_program_completes_its_last_checkpoint(tmp_path):
    """The program never calls `wait`. The latest saves are retained, even after a rollback to an earlier step."""

    def body(rank):
        checkpoints, state = Checkpoints(tmp_path, keep=2), {"x": torch.ones(1 << 22)}
        for step in (1, 2, 3, 2):
            checkpoints.save(step, state)
        atexit._run_exitfuncs()
        return sorted(os.listdir(tmp_path))

    assert run(1, body, init=False) == [["run-2", "step-2.2", "step-3.1"]]


def test_the_last_checkpoint_is_completed_when_its_saver_goes_out_of_scope(tmp_path):
    """Rank 0 commits, and drops its `Checkpoints` while rank 1 still writes a much larger part."""

    def body(rank):
        def state(value):
            return {f"rank{rank}": torch.full((1 << 25 if rank else 1,), value)}

        Checkpoints(tmp_path).save(7, state(1.0))
        dist.barrier()
        return sorted(os.listdir(tmp_path))

    assert run(2, body)[0] == ["run-1", "step-7.1"]


# ---- for other programs ----


def test_torch_distributed_checkpoint_with_our_files(tmp_path):
    def body(rank):
        model, _ = fsdp(net())
        state = {"model": model.state_dict(), "epoch": 3, "more": {"names": ["a"], "rate": 0.5}}
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            dcp.save(state, storage_writer=StorageWriter(tmp_path, step=1))
            dcp.save(state, storage_writer=StorageWriter(tmp_path, step=2, keep=1))
            other = fsdp(net(seed=1))[0]
            loaded = {"model": other.state_dict(), "epoch": 0, "more": {"names": [], "rate": 0.0}}
            dcp.load(loaded, storage_reader=StorageReader(tmp_path))
        expected = [whole(each) for each in model.state_dict().values()]
        assert equal([whole(each) for each in other.state_dict().values()], expected)
        assert (loaded["epoch"], loaded["more"]) == (3, state["more"])
        # The same files, by our own calls, and the other way round.
        third = {"model": fsdp(net(seed=2))[0], "epoch": 0, "more": None}
        with Saved(tmp_path) as checkpoints:
            assert checkpoints.load(third) == 2
            assert (third["epoch"], third["more"]) == (3, state["more"])
            assert equal([whole(each) for each in third["model"].state_dict().values()], expected)
            checkpoints.save(5, third)
        loaded["more"]["rate"] = 0.0
        dcp.load(loaded, storage_reader=StorageReader(tmp_path))
        return loaded["more"]["rate"]

    assert run(2, body) == [0.5] * 2
    assert sorted(os.listdir(tmp_path)) == ["run-3", "step-2.2", "step-5.3"]


def test_optimizers_for_torch_distributed_checkpoint(tmp_path):
    """What torch calls a flattened optimizer has the names that we use."""
    flat = StateDictOptions(flatten_optimizer_state_dict=True)

    def body(rank):
        def content(model, optimizer):
            state, moments = get_state_dict(model, optimizer, options=flat)
            return {"model": state, "optimizer": moments}

        model, optimizer = alone(net())
        train(model, optimizer)
        optimizer.param_groups[0]["lr"] = 0.5
        expected = snapshot(model, optimizer)
        dcp.save(content(model, optimizer), storage_writer=StorageWriter(tmp_path, step=1))
        second = alone(net(seed=1))
        with Saved(tmp_path) as checkpoints:
            assert checkpoints.load(state_of(*second)) == 1
            assert equal(snapshot(*second), expected)
            assert second[1].param_groups[0]["lr"] == 0.5
            checkpoints.save(2, state_of(*second))
        third = alone(net(seed=2))
        loaded = content(*third)
        dcp.load(loaded, storage_reader=StorageReader(tmp_path))
        set_state_dict(*third, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"], options=flat)
        return equal(snapshot(*third), expected) and third[1].param_groups[0]["lr"] == 0.5

    assert run(1, body) == [True]


def test_safetensors_export_and_import(tmp_path):
    expected = save_first(tmp_path / "run")
    file = tmp_path / "model.safetensors"
    export_safetensors(tmp_path / "run", file)

    def body(rank):
        model, optimizer = fsdp(net(seed=3))
        import_safetensors(file, model)
        with pytest.raises(CheckpointError, match="it has no 4.weight"):
            import_safetensors([file], nn.Sequential(*net(), nn.Linear(5, 1)))
        return equal(snapshot(model, optimizer), expected[: len(model.state_dict())])

    assert run(2, body) == [True] * 2


@pytest.mark.parametrize("url", ["fs3://run", Path("fs3://run"), "s3://bucket/run"])
def test_a_url_is_not_taken_for_a_local_directory(url):
    for use in Checkpoints, StorageReader, lambda path: StorageWriter(path, 1), StorageWriter("run", 1).reset:
        with pytest.raises(ValueError, match="cannot use a URL"):
            use(url)


def test_an_invalid_step_loads_no_other_checkpoint(tmp_path):
    checkpoints, state = Checkpoints(tmp_path, shadow=False), {"tensor": torch.ones(1)}
    checkpoints.save(2, state)
    for step in -5, 2**64 + 2, "2":
        with pytest.raises(ValueError, match="`step` must be a non-negative integer or None"):
            checkpoints.load(state, step)
    assert [checkpoints.load(state, step) for step in (np.int64(2), -1)] == [2, 2]
