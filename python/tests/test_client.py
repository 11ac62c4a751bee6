"""`firefly.client` and `firefly.checkpoint_jobs` on a real cluster."""

import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from firefly.checkpoint_jobs import CheckpointJobs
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


def test_none_removes_a_variable_and_a_list_names_several_groups(monkeypatch):
    monkeypatch.setenv("INHERITED", "1")
    submit(["sh", "-c", '[ -z "${INHERITED+set}" ]'], env={"INHERITED": None}).wait()
    with pytest.raises(JobError, match="group.*first"):
        submit(["true"], group=["first", "second"])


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


def evaluations(name):
    jobs = json.loads(subprocess.check_output(["ff", "--json", "job", "ls", "--all"]))
    return [Job(job["job"]) for job in jobs if job["name"].startswith(f"{name}-")]


def released(directory, name):
    for job in evaluations(f"release-{name}"):
        job.wait()
    return all(path.suffix == ".job" for path in directory.glob("_held/*/*"))


# The first attempt dies after it has submitted a job, and before it has recorded that.
SAVING_TRAINER = """
import os, pathlib, torch
from firefly.checkpoint import Checkpoints
from firefly.checkpoint_jobs import CheckpointJobs
is_first = os.environ["FIREFLY_EPOCH"] == "1"
if is_first:
    pathlib.Path.write_text = lambda *_: os._exit(1)
jobs = CheckpointJobs(["cp", "-r", "{checkpoint}", "copies"], name="kept", hold=True)
checkpoints, state = Checkpoints("run", keep=1, shadow=False, jobs=jobs), {"x": torch.zeros(1)}
for step in range((checkpoints.load(state) or 0) + 1, 4 if is_first else 6):
    checkpoints.save(step, {"x": torch.full([1], float(step))})
"""


@pytest.mark.slow
def test_each_checkpoint_gets_one_job_and_outlasts_its_retention(tmp_path):
    import torch
    from firefly.checkpoint import Checkpoints

    (tmp_path / "copies").mkdir()
    assert submit([sys.executable, "-c", SAVING_TRAINER], workdir=tmp_path, max_restarts=1).wait()["restarts"] == 1
    assert len(list(tmp_path.glob("run/step-*"))) == 1
    jobs = evaluations("kept")
    assert len(jobs) == 5
    for job in jobs:
        subprocess.run(["ff", "job", "resume", job.id], check=True)
        job.wait()
    state = {"x": torch.zeros(1)}
    steps = [(Checkpoints(copy).load(state), state["x"].item()) for copy in sorted(tmp_path.glob("copies/*"))]
    assert steps == [(step, step) for step in range(1, 6)]
    assert released(tmp_path / "run", "kept")


def test_two_objects_submit_one_job_and_a_later_run_deletes_abandoned_links(tmp_path):
    (tmp_path / "step-1.1").mkdir()
    (tmp_path / "step-1.1/weights").touch()

    def run(count):
        watchers = [CheckpointJobs(["ls", "{checkpoint}"], name="twice", hold=True) for _ in range(count)]
        for each in watchers:
            each._watch(tmp_path, lambda: None)
        with ThreadPoolExecutor() as pool:
            assert all(pool.map(CheckpointJobs._submit_all, watchers))
        return list(tmp_path.glob("_held/**/weights"))

    assert run(2)
    [job] = evaluations("twice")
    Job(f"release-{job.status()['name']}").stop()
    assert run(1)
    job.stop()
    assert not run(1)


@pytest.mark.slow
def test_a_refused_job_keeps_its_checkpoint_for_the_next_run(tmp_path, caplog):
    pytest.importorskip("transformers")
    args, state = SimpleNamespace(output_dir=tmp_path), SimpleNamespace(is_world_process_zero=True)
    for name in ("checkpoint-1/trainer_state.json", "checkpoint-1/weights", "checkpoint-2/weights"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()

    def run(**options):
        jobs = CheckpointJobs(["test", "-e", "{checkpoint}/weights"], name="later", **options)
        jobs.callback().on_train_begin(args, state, None)
        jobs._finish()
        jobs._unsubmitted.clear()

    run(constraint="b200")
    assert "b200" in caplog.text
    shutil.rmtree(tmp_path / "checkpoint-1")
    run()
    [job] = evaluations("later")
    job.wait()
    assert released(tmp_path, "later")


@pytest.mark.parametrize("option, cause", [({"gpu": 1}, "--gpu"), ({"memory": "lots"}, "not a size")])
def test_an_invalid_option_of_checkpoint_jobs_is_refused_before_training(option, cause):
    with pytest.raises(JobError, match=cause):
        CheckpointJobs(["ls", "{checkpoint}"], env={"A": 1}, **option)


TRANSFORMERS_TRAINER = """
import sys, transformers
from firefly.checkpoint_jobs import CheckpointJobs
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1))
arguments = transformers.TrainingArguments("out", max_steps=3, save_steps=1, save_total_limit=1, use_cpu=True)
trainer = transformers.Trainer(model, arguments, train_dataset=[{"input_ids": [1, 2], "labels": [1, 2]}] * 8)
jobs = CheckpointJobs(["test", "-s", "{checkpoint}/model.safetensors"], name="hf", after=sys.argv[1])
trainer.add_callback(jobs.callback())
trainer.train()
"""


@pytest.mark.slow
def test_checkpoints_of_transformers_outlast_their_rotation(tmp_path):
    pytest.importorskip("accelerate")
    gate = submit(["true"], hold=True)
    submit([sys.executable, "-c", TRANSFORMERS_TRAINER, gate], workdir=tmp_path).wait()
    assert [path.name for path in tmp_path.glob("out/checkpoint-*")] == ["checkpoint-3"]
    subprocess.run(["ff", "job", "resume", gate.id], check=True)
    assert len([job.wait() for job in evaluations("hf")]) == 3
    assert released(tmp_path / "out", "hf")
