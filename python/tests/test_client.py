"""`firefly.client` on a real cluster."""

import os
import sys

import pytest
from firefly.client import Job, JobError, submit
from test_fsspec import FF, ff, start_cluster

# It loads `firefly.job` without torch, whose import would take most of the test's time.
TRAINER = """
import os, sys
sys.modules["torch"] = None
from firefly import job
job.report_progress(1)
job.report(loss=float(sys.argv[2]) * float(os.environ["SCALE"]))
"""


@pytest.fixture(scope="module", autouse=True)
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("client")
    start_cluster(directory / "state")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(FF.parent), prepend=os.pathsep)
        patch.setenv("FIREFLY_STATE", str(directory / "state"))
        patch.chdir(directory)
        yield
    ff(directory / "state", "down")


def test_a_job_gets_its_options_and_returns_its_results():
    first = submit(["true"], name="-odd name", hold=False, gpu_type=None)
    job = submit([sys.executable, "-c", TRAINER, "--lr", 0.25], env={"SCALE": 2}, after=[first], time_limit="1h")
    assert job.wait()["time_limit_ms"] == 3_600_000
    assert job.results()[0]["metrics"]["loss"]["last"] == 0.5
    assert Job(first.id).status()["name"] == "-odd name"


def test_a_job_that_does_not_succeed_raises_its_cause():
    with pytest.raises(JobError, match="failed: .*exited with code 3"):
        submit(["sh", "-c", "exit 3"], array=2).wait()
    held = submit(["true"], hold=True)
    with pytest.raises(TimeoutError):
        held.wait(timeout=0.2)
    held.stop()
    with pytest.raises(JobError, match="stopped"):
        held.wait()


@pytest.mark.parametrize(
    ("options", "cause"), [({"gpu": 1}, "'--gpu'"), ({"time_limit": 60}, "60s"), ({"constraint": "b200"}, "b200")]
)
def test_a_refusal_raises_its_cause(options, cause):
    with pytest.raises(JobError, match=cause):
        submit(["true"], **options)
