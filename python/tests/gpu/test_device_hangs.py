"""Hang reports while ranks wait for their GPUs, spinning as CUDA does."""

import sys
import threading
import time

import cuda_standin as standin
import pytest
import torch
import torch.distributed as dist
from firefly import scale
from firefly.scale.hang import RankStatus, Wait, explain
from gpu_harness import filled, on_gpus, standin_only

pytestmark = standin_only


def report_of(backend, delay, terminal):
    """The report while rank 1 is delayed by `delay(until_reported)`."""

    def until_reported():
        while "so far" not in terminal.read_text():
            time.sleep(0.05)

    def body(rank):
        sys.stderr = terminal.open("a", buffering=1)
        scale.start(backend=backend)
        tensor = filled(1000, 1.0)
        dist.all_reduce(tensor)
        torch.cuda.synchronize()
        standin.set_spin(True)
        if rank == 1:
            delay(until_reported)
        dist.all_reduce(tensor)
        assert tensor[0].item() == 4.0

    on_gpus(2, body, backend=None, watchdog=60)
    return terminal.read_text()


def host_is_late(until_reported):
    until_reported()


def gpu_is_late(until_reported):
    standin.hold()
    threading.Thread(target=lambda: (until_reported(), standin.release())).start()


@pytest.mark.parametrize(
    ("backend", "operation"), [("ffreduce", "allreduce sum f32 x 1000 on devices"), (None, "NCCL all_reduce")]
)
def test_a_late_rank_is_named(backend, operation, tmp_path):
    report = report_of(backend, host_is_late, tmp_path / "terminal")
    assert "rank 1 keeps rank 0 waiting" in report and "in until_reported" in report, report
    assert f"rank 0 waits in {operation} at test_device_hangs.py" in report, report


def test_a_late_gpu_is_named(tmp_path):
    report = report_of("ffreduce", gpu_is_late, tmp_path / "terminal")
    assert "rank 1 keeps rank 0 waiting" in report and "rank 1 waits for earlier kernels on its GPU" in report, report


def test_an_nccl_operation_that_all_ranks_have_enqueued_is_reported_only_after_long():
    def status(seconds, enqueued=7):
        wait = Wait("NCCL all_reduce", "0/nccl", enqueued, seconds, None, on_device=True)
        return RankStatus("computes or waits for its GPU", "train.py:5", "", wait, {"0/nccl": enqueued})

    assert explain({0: status(2), 1: status(2)}) is None
    assert explain({0: status(11), 1: status(11)}).text.startswith("NCCL is stalled on ranks 0 and 1")
    assert explain({0: status(2, enqueued=8), 1: status(2)}).text.startswith("rank 1 keeps rank 0 waiting")
