"""`python -m firefly.acceptance`, alone and under torchrun."""

import json
import os
import subprocess
import sys

import pytest
from firefly.acceptance.checks import CHECKS, FFREDUCE_ONLY
from firefly.acceptance.report import Report
from firefly.acceptance.routes import store_thresholds, thresholds
from gpu_harness import standin_only

pytestmark = standin_only


def accept(directory, *arguments, launcher=(), **variables):
    command = [sys.executable, *launcher, "-m", "firefly.acceptance", "--mib", "0.1", *arguments]
    result = subprocess.run(
        command, cwd=directory, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert os.listdir(directory) == ["firefly-acceptance.json"], result.stdout + result.stderr
    return result, json.loads((directory / "firefly-acceptance.json").read_text())


@pytest.mark.slow
def test_one_node_passes_and_reports_no_speed_of_the_stand_in(tmp_path):
    result, report = accept(tmp_path, "--ranks", "2", "all_reduce", "killed_rank", "routes", FIREFLY_INSTALL_AS="nccl")
    assert result.returncode == 0 and report["passed"], result.stdout
    assert report["checks"] == {
        "all_reduce": {"passed": True, "ffreduce": {}, "nccl": {}},
        "killed_rank": {"passed": True, "ffreduce": {}},
        "routes": {"passed": True, "nccl": {"transport": "shm"}},
    }
    assert [rank["device"] for rank in report["ranks"]] == [0, 1] and " ms" not in result.stdout


@pytest.mark.slow
def test_all_checks_pass_under_torchrun(tmp_path):
    launcher = [
        "-m",
        "torch.distributed.run",
        "--nproc-per-node=2",
        "--rdzv-backend=c10d",
        "--rdzv-endpoint=127.0.0.1:0",
    ]
    result, report = accept(tmp_path, launcher=[*launcher, "--local-addr=127.0.0.1"])
    assert result.returncode == 0 and report["passed"], result.stdout
    assert list(report["checks"]) == list(CHECKS)
    assert {name for name, check in report["checks"].items() if "nccl" not in check} == FFREDUCE_ONLY


@pytest.mark.slow
def test_a_failed_check_is_named_and_the_next_one_runs(tmp_path):
    result, report = accept(tmp_path, "--ranks", "2", "--no-nccl", "--directory", "/dev/null", "checkpoint", "barrier")
    assert result.returncode == 1 and not report["passed"] and report["checks"]["barrier"]["passed"]
    assert "checkpoint on ffreduce, rank 0: NotADirectoryError" in result.stdout
    assert "Traceback" in report["checks"]["checkpoint"]["ffreduce"]["errors"]["0"]["log"]


@pytest.mark.slow
def test_a_check_ends_at_its_time_limit(tmp_path):
    result, report = accept(tmp_path, "--ranks", "2", "--time-limit", "0.001")
    assert result.returncode == 1 and "exceeded the time limit of 0.001 s" in report["failures"][0]


def test_results_and_times_are_compared_with_nccl():
    def outcome(seconds, checksum=1, loss=2.0):
        return [{"seconds": {"step": seconds}, "checksum": checksum, "losses": [loss], "peak_bytes": None}]

    report = Report([{"name": "a GPU"}], {})
    assert report.add("ddp", {"ffreduce": outcome(0.004), "nccl": outcome(0.002)})[1].endswith("relative to NCCL 0.50")
    assert not report.failures
    for different in (outcome(0.002, checksum=2), outcome(0.002, loss=2.1)):
        assert report.add("ddp", {"ffreduce": outcome(0.004), "nccl": different})[0].startswith("FAILED")
    assert report.failures == ["ddp, rank 0: the results differ from NCCL's"] * 2


def test_ffreduce_gets_the_sizes_from_which_it_always_wins(tmp_path, monkeypatch):
    speedups = {"all_reduce": [2, 0.9, 1.5, 1.1], "reduce_scatter": [2, 2, 2, 1.01], "all_gather": [2, 2, 2, 2]}
    seconds = {}
    for name, by_size in speedups.items():
        for size, speedup in zip((1, 4, 25, 256), by_size, strict=True):
            seconds |= {f"{name} {size} nccl": speedup, f"{name} {size} ffreduce": 1}
    found = thresholds(seconds)
    assert found == {"all_reduce": 25, "reduce_scatter": None, "all_gather": 1}

    monkeypatch.setenv("FIREFLY_GPU_THRESHOLDS", str(file := tmp_path / "new/thresholds"))
    one_node, two_nodes = ([{"name": "L4", "node": node} for node in nodes] for nodes in ("aa", "aabb"))
    check = {"seconds": seconds, "transport": "shm+rdma"}
    for devices, result in ((one_node, found), (two_nodes, {}), (two_nodes, found), (one_node, None)):
        store_thresholds(devices, result, check)
    monkeypatch.setenv("CUDA_DEVICE_MAX_CONNECTIONS", "1")
    store_thresholds(two_nodes, found, check)
    entry = {"gpu": "L4", "ranks_per_node": 2, "multi_node": True, "nodes": 2, "transport": "shm+rdma", "max_bytes": 256}
    assert json.loads(file.read_text()) == [entry | found | {"queues": queues} for queues in "81"]
