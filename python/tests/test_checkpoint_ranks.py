"""Checkpoints of state that differs between ranks."""

import os
import shutil
import warnings

import pytest
import torch
import torch._dynamo  # as in test_checkpoint.py
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from firefly.checkpoint import CheckpointError, Checkpoints, export_safetensors
from firefly.checkpoint.checksums import _device_checksum, rows_of
from firefly.checkpoint.dcp import StorageReader, StorageWriter
from harness import run
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate
from torch.nn.parallel import DistributedDataParallel


@pytest.fixture(autouse=True)
def shared_memory(monkeypatch):
    path = f"/dev/shm/firefly-test-{os.getpid()}"
    monkeypatch.setenv("FIREFLY_SHADOW", path)
    yield
    shutil.rmtree(path, ignore_errors=True)


class Reader:
    def __init__(self, position):
        self.position = position

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def store(checkpoints, call, step, state):
    """Returns when all ranks have the checkpoint, on disk or in memory."""
    checkpoints.save(step, state) if call == "save" else checkpoints.follow(step, state, still=False)
    checkpoints.wait()
    # `follow` skips a step while the previous copy's thread has not ended.
    for copy in checkpoints._in_memory._copies:
        copy.close()
    dist.barrier()


def expert(seed):
    """A rank's own layer, which is large enough for replicas to split it, with a trained optimizer."""
    torch.manual_seed(seed)
    model = nn.Linear(600, 600)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    model(torch.randn(600)).sum().backward()
    optimizer.step()
    return {"model": model, "optimizer": optimizer, "reader": Reader(seed), "best": seed or None, "shared": {"a", "b"}}


def contents(state):
    weight = state["model"].weight
    moment = state["optimizer"].state[weight]["momentum_buffer"]
    return weight.sum().item(), moment.sum().item(), state["reader"].position, state["best"]


def test_each_rank_gets_its_own_state_back_and_other_ranks_are_refused(tmp_path):
    def body(rank):
        for call in ("follow", "save"):
            checkpoints, state, other = Checkpoints(tmp_path / call), expert(rank), expert(7)
            store(checkpoints, call, 1, state)
            assert checkpoints.load(other) == 1
            assert contents(other) == contents(state)
        with pytest.raises(CheckpointError, match="model.* differs between the 2 ranks"):
            checkpoints.load({"model": DistributedDataParallel(other["model"])})
        loaded = {"model": expert(7)["model"].state_dict()}
        dcp.load(loaded, storage_reader=StorageReader(tmp_path / "save"))
        assert torch.equal(loaded["model"]["weight"], state["model"].weight)
        return contents(state)

    def alone(rank):
        state, directory = expert(7), tmp_path / "save"
        before = contents(state)
        for key in ("model", "reader"):
            with pytest.raises(CheckpointError, match=rf"{key}.* differs between the 2 ranks .*any_rank=\['{key}"):
                Checkpoints(directory).load({key: state[key]})
        with pytest.raises(CheckpointError, match="cannot export .* differs between the 2 ranks"):
            export_safetensors(directory, tmp_path / "model.safetensors")
        assert contents(state) == before
        assert Checkpoints(directory).load({"shared": None}) == 1
        with pytest.warns(UserWarning, match="the first rank's is used"):
            Checkpoints(directory, any_rank=["model", "optimizer", "reader", "best"]).load(state)
        return contents(state)

    first, second = run(2, body)
    assert first != second
    assert run(1, alone) == [first]


def test_a_difference_is_found_whenever_it_appears(tmp_path):
    def body(rank):
        for call in ("follow", "save"):
            checkpoints = Checkpoints(tmp_path / call)
            state = {"model": nn.Linear(40, 50), "order": torch.arange(6).view(2, 3).t(), "count": 0}
            nn.init.zeros_(state["model"].weight), nn.init.zeros_(state["model"].bias)
            for step in (1, 2, 3, 4):
                if step == 2:
                    state["model"].weight.data[33, 7] = rank
                if step == 3 and rank:
                    state["order"].copy_(state["order"].flip(0))
                if step == 4:
                    state["count"] = rank
                store(checkpoints, call, step, state)
                other = {"model": nn.Linear(40, 50), "order": torch.zeros(3, 2).long(), "count": 9}
                assert checkpoints.load(other) == step
                assert torch.equal(other["model"].weight, state["model"].weight)
                assert torch.equal(other["order"], state["order"]) and other["count"] == state["count"]
        # What is equal again loads on any ranks.
        store(checkpoints, "save", 5, state | {"order": torch.ones(3, 2).long(), "count": 1})

    run(2, body)
    assert run(1, lambda rank: Checkpoints(tmp_path / "save").load({"order": torch.zeros(3, 2).long(), "count": 0})) == [5]


def test_replicas_that_have_diverged_are_not_saved(tmp_path):
    def body(rank):
        model = DistributedDataParallel(nn.Linear(1100, 1000))
        replicated = DTensor.from_local(torch.zeros(3), init_device_mesh("cpu", (2,)), [Replicate()], run_check=False)
        state, checkpoints = {"model": model, "replicated": replicated}, Checkpoints(tmp_path / "run")
        store(checkpoints, "save", 1, state)
        store(checkpoints, "follow", 2, state)
        weight = model.module.weight.data
        before = weight[-1, -1].item()
        weight[-1, -1] += rank
        # Two turns cover a model of this size.
        with pytest.raises(CheckpointError, match=r"model.weight differs between ranks 0 and 1.*any_rank=\['model'\]"):
            for step in (3, 4):
                store(checkpoints, "follow", step, state)
        with pytest.raises(CheckpointError, match="model.weight differs"):
            checkpoints.save(5, state)
        accepting = Checkpoints(tmp_path / "accepting", any_rank=["model"])
        store(accepting, "save", 5, state)
        accepting.load(state)
        assert weight[-1, -1] == before
        replicated.to_local()[0] = rank
        with pytest.raises(CheckpointError, match="replicated differs"):
            checkpoints.save(6, state)
        return Checkpoints(tmp_path / "run", shadow=False).load(state)

    assert run(2, body) == [1, 1]


def test_an_ordinary_ddp_script_resumes_on_any_number_of_ranks(tmp_path):
    def state_of(rank):
        torch.manual_seed(rank)
        model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4))
        model.register_buffer("usage", torch.zeros(2))
        model = DistributedDataParallel(model)
        loss = model(torch.randn(8, 3)).square().mean()
        model.module.usage += rank
        return {
            "model": model,
            "loss": loss.detach(),
            "meter": {"steps": 1, "mean": loss.item()},
            "history": [] if rank % 2 else [0.5],
            "rng_state": torch.get_rng_state(),
        }

    def seen(state):
        return state["model"].module[1].running_mean.tolist(), state["loss"].item(), state["meter"], state["history"]

    def save(rank):
        state, other, checkpoints = state_of(rank), state_of(5), Checkpoints(tmp_path)
        store(checkpoints, "save", 1, state)
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            checkpoints.load(other)
        assert seen(other) == seen(state) and torch.equal(other["rng_state"], state["rng_state"])
        return seen(state)

    def load(rank):
        state = state_of(5)
        with warnings.catch_warnings(record=True) as warned:
            assert Checkpoints(tmp_path).load(state) == 1
        assert any("the first rank's is used" in str(each.message) for each in warned) == (rank == 0)
        export_safetensors(tmp_path, tmp_path / f"{rank}.safetensors")
        return seen(state)

    first, second = run(2, save)
    assert first != second
    assert run(3, load) == [first] * 3


@pytest.mark.filterwarnings("ignore")
def test_torch_distributed_checkpoint_neither_drops_nor_mixes_state(tmp_path, monkeypatch):
    def body(rank):
        def save(step, **more):
            state = {"x": torch.full((2,), float(step)), f"own{rank}": torch.full((2,), float(step)), **more}
            dcp.save(state, storage_writer=StorageWriter(tmp_path, step))

        save(1, loss=rank / 2, norm={"running_mean": torch.full((2,), rank)})
        save(2)
        for name, value in (("weight", torch.full((2,), rank)), ("position", rank)):
            with pytest.raises(dcp.CheckpointException, match=f"{name} differs between ranks 0 and 1"):
                save(3, **{name: value})
        # Rank 1 has looked for the latest checkpoint just before a running job committed step 2.
        state = {"x": torch.zeros(2), f"own{rank}": torch.zeros(2)}
        dcp.load(state, storage_reader=StorageReader(tmp_path, 1 if rank else None))
        return {each for tensor in state.values() for each in tensor.tolist()}

    assert run(2, body) == [{2.0}] * 2


def test_sampled_rows_cover_the_tensor_and_device_checksums_see_positions():
    def body(rank):
        for rows, turns, start in ((1000, 64, 5), (3, 64, 0), (65, 64, 70), (128, 2, 1)):
            tensor = torch.arange(rows).repeat(600, 1).t()
            covered = torch.cat([rows_of(tensor, turn, turns)[:, 0] for turn in range(start, start + turns)])
            assert covered.unique().tolist() == list(range(rows))
        values = torch.arange(1.0, 6.0)
        variants = [values, values.flip(0), -values, values * torch.tensor([-1, 1, 1, 1, -1]), values.clone()]
        odd = torch.ones(1, dtype=torch.uint8)
        sums = [_device_checksum([each.view(torch.uint8), odd]).item() for each in variants]
        assert len(set(sums)) == 4 and sums[0] == sums[-1]

    run(1, body, init=False)
