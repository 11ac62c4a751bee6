"""The result of a failed collective can be neither used, saved nor sent on."""

import os
import pickle
from datetime import timedelta

import firefly
import pytest
import safetensors.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from firefly.checkpoint import Checkpoints
from firefly.checkpoint.dcp import StorageWriter
from gpu_harness import filled, on_gpus, standin_only, values
from harness import error_of


def fail_on_rank_0(rank, tensor):
    """Rank 1 never joins the all-reduce. Rank 0 never looks at its error."""
    group, signal = dist.new_group(), dist.new_group(backend="gloo")
    if rank == 0:
        group.set_timeout(timedelta(seconds=0.2))
        dist.all_reduce(tensor, group=group, async_op=True).get_future_result().wait()
    dist.barrier(signal)
    return signal


@pytest.mark.parametrize("device", ["cuda", "cpu"])
def test_no_rank_saves_until_a_checkpoint_is_loaded(device, tmp_path, monkeypatch):
    monkeypatch.setenv("FIREFLY_SHADOW", str(tmp_path / "memory"))

    def body(rank):
        state = {"tensor": torch.ones(1000, device=device)}
        checkpoints = Checkpoints(tmp_path / "run", group=dist.new_group(backend="gloo"))
        checkpoints.save(1, state)
        checkpoints.wait()
        signal = fail_on_rank_0(rank, state["tensor"])
        errors = [error_of(lambda call=call: call(2, state))[:2] for call in (checkpoints.save, checkpoints.follow)]
        with pytest.raises(dcp.CheckpointException, match="a collective failed"):
            dcp.save(state, storage_writer=StorageWriter(tmp_path / "dcp", 2), process_group=signal)
        assert checkpoints.load(state) == 1
        checkpoints.save(3, state)
        checkpoints.wait()
        return errors

    for errors in on_gpus(2, body):
        for kind, message in errors:
            assert kind == "CheckpointError" and "a collective failed" in message and "missing ranks: 1" in message
    assert sorted(name.split(".")[0] for name in os.listdir(tmp_path / "run") if "step" in name) == ["step-1", "step-3"]


@pytest.mark.parametrize("device", ["cuda", "cpu"])
def test_an_output_is_unusable_until_the_failure_is_cleared(device, tmp_path):
    def body(rank):
        whole, other = torch.ones(1000, device=device), torch.ones(10, device=device)
        alone, _ = dist.new_subgroups(1, backend="gloo")
        last = tmp_path / f"last-{rank}.pt"
        torch.save(whole * 7, last)
        fail_on_rank_0(rank, whole[:500])
        if rank == 1:
            return
        for use in (
            lambda: whole + 1,
            lambda: whole.cpu().numpy(),
            lambda: torch.save({"weight": whole}, last),
            lambda: safetensors.torch.save({"weight": whole}),
            lambda: pickle.dumps(whole),
            lambda: dist.all_reduce(whole, group=dist.new_group([0], use_local_synchronization=True)),
        ):
            with pytest.raises(RuntimeError, match="(?s)failed to write it.*missing ranks: 1"):
                use()
        assert torch.load(last, map_location="cpu").tolist() == [7.0] * 1000
        # An emergency save of what the collective did not write still works.
        last.chmod(0o640)
        torch.save(other, last)
        assert torch.load(last, map_location="cpu").tolist() == [1.0] * 10 and last.stat().st_mode & 0o777 == 0o640
        assert sorted(os.listdir(tmp_path)) == ["last-0.pt", "last-1.pt"]
        assert Checkpoints(tmp_path / "empty", group=alone).load({"weight": whole}) is None
        with pytest.raises(RuntimeError, match="failed to write it"):
            whole.sum()
        firefly.clear_failure()
        assert whole[500:].sum().item() == 500

    on_gpus(2, body)


def test_tensors_that_a_failed_collective_only_read_stay_usable():
    def body(rank):
        group, signal = dist.new_group(), dist.new_group(backend="gloo")
        weights, lost = torch.ones(10_000_000), torch.ones(10)
        if rank == 0:
            group.set_timeout(timedelta(seconds=0.2))
            for call in (
                lambda: dist.broadcast(weights, 0, group=group),
                lambda: dist.reduce(weights, 1, group=group),
                lambda: dist.all_gather_into_tensor(lost, weights[:5], group=group),
            ):
                assert error_of(call)[0] == "DistBackendError"
            assert "failed to write it" in error_of(lost.sum)[1]
        dist.barrier(signal)
        return weights.sum().item()

    assert on_gpus(2, body) == [1e7] * 2


def test_other_groups_and_shutdown_raise_and_new_groups_work():
    def body(rank):
        tensor = filled(1000, 1.0)
        signal = fail_on_rank_0(rank, tensor)
        other_group = error_of(lambda: dist.broadcast(tensor, 0))[:2]
        dist.barrier(signal)
        fresh = filled(10, 1.0)
        dist.all_reduce(fresh, group=dist.new_group())
        assert values(fresh) == [2.0]
        if rank == 0:
            with pytest.raises(dist.DistBackendError, match="ffreduce shutdown: a collective on device tensors failed"):
                dist.destroy_process_group()
        else:
            firefly.clear_failure()
        dist.destroy_process_group()
        return other_group

    for kind, message in on_gpus(2, body):
        assert kind == "DistBackendError" and "an earlier collective on device tensors failed" in message, message


def test_an_operation_behind_a_stalled_one_blames_the_missing_rank_and_not_the_device():
    def body(rank):
        group, signal, tensor = dist.new_group(), dist.new_group(backend="gloo"), filled(1000, 1.0)
        works = []
        for seconds in (1, 0.1) if rank == 0 else ():
            group.set_timeout(timedelta(seconds=seconds))
            works.append(dist.all_reduce(tensor, group=group, async_op=True))
        errors = [error_of(work.wait)[1] for work in works]
        dist.barrier(signal)
        firefly.clear_failure()
        return errors

    for message in on_gpus(2, body)[0]:
        assert "missing ranks: 1" in message, message


def test_a_failure_on_cpu_tensors_leaves_other_groups_working():
    def body(rank):
        fail_on_rank_0(rank, torch.ones(10))
        tensor = filled(10, 1.0)
        dist.all_reduce(tensor)
        return values(tensor)

    assert on_gpus(2, body) == [[2.0]] * 2


def test_rejected_arguments_and_abandoned_receives_do_not_prevent_saving(tmp_path):
    def body(rank):
        group, tensor = dist.new_group(), filled(10, 1.0)
        error_of(lambda: dist.all_reduce(tensor, dist.ReduceOp.BAND))
        receive = dist.irecv(torch.zeros(1), 1 - rank, group=group)
        dist.destroy_process_group(group)
        error_of(receive.wait)
        Checkpoints(tmp_path).save(1, {"tensor": tensor})

    on_gpus(2, body)


@standin_only
def test_the_result_of_an_aborted_nccl_operation_is_not_saved(tmp_path):
    """`save` begins while the operation is in flight. Its copy continues when the watchdog aborts NCCL."""

    def body(rank):
        alone, _ = dist.new_subgroups(1)
        nccl, tensor = dist.new_group(backend="nccl"), filled(10, 1.0)
        dist.all_reduce(tensor, group=nccl)
        torch.cuda.synchronize()
        if rank == 0:
            nccl.set_timeout(timedelta(seconds=1))
            dist.all_reduce(tensor, group=nccl)
            checkpoints = Checkpoints(tmp_path, group=alone)
            with pytest.raises(ValueError, match="NCCL group .* reports TIMEOUT"):
                checkpoints.save(1, {"tensor": tensor})
        dist.barrier()

    on_gpus(2, body, environment=lambda rank: {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "2"})
    assert not list(tmp_path.glob("step-*"))
