"""firefly.job against a folder that looks like a rank's."""

import json
import math
import os
import struct
import subprocess
import sys
import time
from pathlib import Path

import harness
import probed
import pytest

SOURCE = Path(__file__).resolve().parents[1]


class Shim:
    """The shim's side of $FIREFLY_CONTROL."""

    def __init__(self, folder):
        self.folder = folder
        os.mkfifo(folder / "say")
        self.fifo = os.open(folder / "say", os.O_RDWR | os.O_NONBLOCK)

    def heard(self):
        try:
            return os.read(self.fifo, 1 << 16).decode().splitlines()
        except BlockingIOError:
            return []

    def suspend(self, seconds=60.0):
        deadline = int((time.time() + seconds) * 1000)
        (self.folder / "suspend").write_text(json.dumps({"reason": "test", "deadline_unix_ms": deadline}))


@pytest.fixture
def shim(tmp_path, monkeypatch):
    monkeypatch.setenv("FIREFLY_CONTROL", str(tmp_path))
    shim = Shim(tmp_path)
    yield shim
    os.close(shim.fifo)


@pytest.fixture
def job():
    """The module as a new process has it, from the source tree: it needs no built package."""
    import importlib.util

    spec = importlib.util.spec_from_file_location("job_under_test", SOURCE / "firefly" / "job.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_who_cannot_reach_the_files_is_told_once(tmp_path, monkeypatch, job):
    monkeypatch.setenv("FIREFLY_CONTROL", str(tmp_path / "elsewhere"))
    with pytest.warns(RuntimeWarning, match="cannot reach .*elsewhere.* instead of asked to save") as told:
        assert not job.should_suspend()
        job.report_progress(1)
        assert job.time_left() is None
    assert len(told) == 1


def test_the_handshake_in_words(shim, job):
    job.report_progress(3)
    assert not job.should_suspend() and job.time_left() is None
    shim.suspend(seconds=60)
    assert job.should_suspend() and job.should_suspend()
    assert 0 < job.time_left() <= 60
    job.saved(4, "/my ckpt/4")
    job.saved(5)
    assert shim.heard() == ["step 3", "received 3", "saved 4 /my ckpt/4", "saved 5"]


def test_outside_a_job_nothing_happens(monkeypatch, job):
    for name in ("FIREFLY_CONTROL", "FIREFLY_RESUME_STEP", "FIREFLY_RESUME_FROM"):
        monkeypatch.delenv(name, raising=False)
    job.report_progress(1, saved=True)
    assert (job.should_suspend(), job.time_left(), job.resume_step(), job.resume_path()) == (False, None, None, None)


def test_where_to_go_on(monkeypatch, job):
    monkeypatch.setenv("FIREFLY_RESUME_STEP", "40")
    monkeypatch.setenv("FIREFLY_RESUME_FROM", "/ckpt/40")
    assert (job.resume_step(), job.resume_path()) == (40, "/ckpt/40")


def test_a_full_fifo_never_holds_the_job_up(shim, job):
    for step in range(20_000):
        job.report_progress(step)
    assert 0 < len(shim.heard()) < 20_000
    job.report_progress(20_000)
    assert shim.heard()[-1] == "step 20000"


def test_what_cannot_be_said_is_refused(shim, job):
    for wrong in (lambda: job.report_progress(-1), lambda: job.saved(1, "a\nb"), lambda: job.saved(1, "x" * 5000)):
        with pytest.raises(ValueError):
            wrong()
    assert shim.heard() == []


def test_all_ranks_stop_at_one_step(tmp_path, job):
    """Rank 1 alone is asked, in mid-run; all ranks stop at the same step, whatever it is."""

    def train(rank):
        folder = tmp_path / str(rank)
        folder.mkdir()
        os.environ["FIREFLY_CONTROL"] = str(folder)
        shim = Shim(folder)
        for step in range(1000):
            if rank == 1 and step == 5:
                shim.suspend()
            if job.should_suspend_together():
                return step, shim.heard()
        return None

    stops = harness.run(3, train)
    assert [stop for stop, _ in stops] == [5, 5, 5]
    assert [heard for _, heard in stops] == [[], ["received 0"], []]


def test_programs_of_hai_find_their_names(shim, tmp_path):
    """`import hfai` gives ours behind all installed packages; a real one goes first."""
    site = tmp_path / "site"
    site.mkdir()
    (site / "firefly").symlink_to(SOURCE / "firefly")
    (site / "firefly-names.pth").write_bytes((SOURCE / "firefly-names.pth").read_bytes())

    def run(code, **more):
        code = f"import site; site.addsitedir({str(site)!r})\nimport hfai\n{code}"
        env = {"PATH": os.environ["PATH"], "FIREFLY_CONTROL": str(shim.folder), "FIREFLY_JOB_ID": "3", **more}
        return subprocess.Popen([sys.executable, "-S", "-c", code], env=env, stdout=subprocess.PIPE, text=True)

    state = "print(hfai.client.receive_suspend_command(), hfai.get_whole_life_state())"
    assert run(state, MARSV2_WHOLE_LIFE_STATE="7").communicate()[0] == "False 7\n"
    shim.suspend()
    assert run(state, GROUP_RANK="1", FIREFLY_RESUME_STEP="9").communicate()[0] == "False 9\n"
    assert shim.heard() == []
    saves = "if hfai.receive_suspend_command(): print(hfai.set_whole_life_state(8), flush=True); hfai.go_suspend()"
    leaving = run(saves)
    assert leaving.stdout.readline() == "True\n"
    heard = []
    while "leave 8" not in heard:
        heard += shim.heard()
        assert leaving.poll() is None, "it waits to be ended"
        time.sleep(0.01)
    leaving.kill()
    leaving.communicate()
    assert heard == ["received 0", "saved 8", "leave 8"]
    (site / "hfai.py").write_text("print('the real one')")
    assert run("").communicate()[0] == "the real one\n"


def test_ranks_that_cannot_agree_are_told(monkeypatch, job):
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(RuntimeError, match="init_process_group"):
        job.should_suspend_together()
    assert job.should_suspend_together(largest=lambda number: 1)


def test_it_needs_no_torch():
    """An interpreter without any installed package imports it from the package."""
    code = "import sys; from firefly import job; assert 'torch' not in sys.modules; print(job.should_suspend())"
    env = {"PYTHONPATH": str(SOURCE), "PATH": os.environ["PATH"]}
    ran = subprocess.run([sys.executable, "-S", "-c", code], env=env, capture_output=True, text=True)
    assert ran.stdout == "False\n", ran.stderr


def test_reported_values_come_with_the_arguments_and_step_zero(tmp_path, monkeypatch, job):
    monkeypatch.setenv("FIREFLY_TRACE", str(tmp_path))
    monkeypatch.setenv("FIREFLY_JOB_ID", "1")
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setattr(sys, "argv", ["train.py", "--lr=1", "--token=abc"])
    job.report(loss=3)
    job.report_progress(0)
    job.report(loss=2)
    assert dict(probed.tracks(tmp_path))["arguments"] == ["train.py", "--lr=1", "--token=***"]
    assert probed.points(tmp_path)["loss"] == [(3, -1), (2, 0)]


def test_curves_keep_a_long_run_and_what_is_no_number(tmp_path, monkeypatch, job):
    monkeypatch.setenv("FIREFLY_TRACE", str(tmp_path))
    clock = iter(range(10**9, 10**18, 10**9))  # a second between two reports
    monkeypatch.setattr(job._trace, "now", lambda: next(clock))
    for step in range(50_000):
        job.report(loss=step)
    job.report(speed=float("nan"))
    files = {}
    for path in tmp_path.iterdir():
        data = path.read_bytes()
        records = [data[at : at + 64] for at in range(64, len(data), 64)]
        name = data[16:64].rstrip(b"\0").decode()
        files[name] = [struct.unpack("<d", record[24:32])[0] for record in records]
    *loss, lowest, highest, last = files["value: loss"]
    assert (lowest, highest, last) == (0, 49_999, 49_999)
    assert 500 < len(loss) < 3000 and loss[0] == 0 and loss == sorted(loss)
    assert loss[-1] > 49_000
    assert math.isnan(files["value: speed"][0])
