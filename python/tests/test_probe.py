"""What the probe in agent/probe reports about unchanged programs. Each test forks, because the probe patches torch."""

import gc
import io
import os
import signal
import sys
import threading
import time
from datetime import timedelta
from types import SimpleNamespace

import probed
import pytest
import torch
import torch._dynamo  # the first optimizer imports it, which would take seconds in each rank
import torch.distributed as dist
from harness import BACKEND, run
from probed import UNKNOWN, await_status, own_time, status
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

BACKENDS = sorted({"gloo", BACKEND})


@pytest.fixture
def ranks(tmp_path):
    """Runs a function with the probe. With several ranks, it gets its rank."""

    def start(function, world=1, backend="gloo"):
        def main(rank):
            probed.activate(tmp_path)
            if world == 1:
                return function()
            store = dist.FileStore(str(tmp_path / "store"), world)
            dist.init_process_group(backend, store=store, rank=rank, world_size=world, timeout=timedelta(seconds=120))
            return function(rank)

        return run(world, main, init=False)

    return start


def trainable(kind=torch.optim.Adam):
    model = nn.Linear(4, 4)
    return model, kind(model.parameters(), lr=0.01)


def train(model, *optimizers, steps=1, passes=1):
    for _ in range(steps):
        for _ in range(passes):
            model(torch.ones(2, 4)).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


class Outer(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {})
        self.inner = torch.optim.SGD(self.param_groups[0]["params"], lr=lr)

    def step(self):
        self.inner.step()
        self.inner.step()


def accumulation():
    train(*trainable(), steps=3, passes=4)


def two_optimizers():
    model = nn.Linear(4, 4)
    train(model, torch.optim.Adam([model.weight]), torch.optim.SGD([model.bias], lr=0.1), steps=3)


def alternating_models():
    generator, discriminator = trainable(), trainable()
    for _ in range(3):
        train(*discriminator)
        train(*generator)


def nested_optimizers():
    train(*trainable(Outer), steps=3)


def replaced_optimizer():
    for _ in range(3):
        train(*trainable())


def updates_in_backward():
    model = nn.Linear(4, 4)
    optimizers = {parameter: torch.optim.Adam([parameter]) for parameter in model.parameters()}
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(lambda parameter: optimizers[parameter].step())
    train(model, steps=3)


def closures():
    model, optimizer = trainable(torch.optim.LBFGS)

    def closure():
        loss = model(torch.ones(2, 4)).square().mean()
        loss.backward()
        return loss

    for _ in range(3):
        optimizer.step(closure)


def test_the_set_up_before_a_loop_without_a_loader_is_not_part_of_the_first_step(ranks):
    def program():
        model, optimizer = trainable()
        ready = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        train(model, optimizer)
        assert status().first_step > ready

    ranks(program)


def in_a_thread():
    thread = threading.Thread(target=accumulation)
    thread.start()
    thread.join()


@pytest.mark.parametrize(
    "program",
    [
        accumulation,
        two_optimizers,
        alternating_models,
        nested_optimizers,
        replaced_optimizer,
        updates_in_backward,
        closures,
        in_a_thread,
    ],
)
def test_a_step_is_counted_once(ranks, program):
    [result] = ranks(lambda: program() or status())
    assert (result.steps, len(result.samples), result.resumed_step, result.non_finite_step) == (3, 3, 0, UNKNOWN)
    assert bool(result.flags & probed.HAS_MIXED_STEPS) == (program is replaced_optimizer)
    assert sum(sample.total for sample in result.samples) == pytest.approx(
        (result.last_step - result.first_step) / 1000, abs=3
    )


@pytest.mark.slow
def test_compiled_updates_are_steps(ranks, tmp_path):
    class Own(torch.optim.SGD):
        @torch.no_grad()
        def step(self):
            self.param_groups[0]["params"][0].add_(1)

    def program():
        model, optimizer = trainable(Own)
        update = torch.compile(lambda: optimizer.step(), backend="aot_eager")
        for _ in range(4):
            train(model, passes=2)
            update()
        sys.modules["_firefly_probe"].probe.finish()

    ranks(program)
    assert [result.steps for result in probed.statuses(tmp_path)] == [4]


def test_a_backward_pass_without_an_update_reads_few_parameters(ranks):
    reads = []

    class Counted(nn.Parameter):
        _version = property(lambda _: reads.append(1) or 0)

    def program():
        optimizer = torch.optim.SGD([Counted(torch.ones(1)) for _ in range(500)])
        optimizer.param_groups[0]["params"][0].sum().backward()
        return len(reads)

    assert 0 < ranks(program)[0] <= 32


def test_a_signal_without_a_handler_in_python_is_marked(ranks, tmp_path):
    def program():
        signal.signal(signal.SIGTERM, print)
        train(*trainable())
        marker = tmp_path / f"{os.getpid()}.unhandled-{signal.SIGUSR1:d}"
        await_status(lambda _: marker.exists())
        signal.signal(signal.SIGUSR1, print)
        await_status(lambda _: not marker.exists())

    ranks(program)


def test_an_overflow_with_a_scaler_is_a_skipped_step(ranks, tmp_path):
    def program():
        (model, optimizer), scaler, losses = trainable(), torch.amp.GradScaler("cpu"), []
        for step in range(4):
            losses.append(model(torch.ones(2, 4)).sum())
            scaler.scale(losses[-1]).backward()
            if step in (0, 2):
                model.bias.grad[0] = float("inf")
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        return status(), losses[0].item()

    [(result, loss)] = ranks(program)
    assert (result.steps, result.skipped_steps, result.non_finite_step) == (4, 2, UNKNOWN)
    assert dict(probed.tracks(tmp_path))["value: backward loss"][0] == loss


@pytest.mark.parametrize("source", ["loss", "gradient"])
def test_the_first_non_finite_step_is_reported(ranks, source):
    def program():
        model, optimizer = trainable()
        for step in range(1, 6):
            (model(torch.ones(4)).sum() + (float("nan") if (step, source) == (3, "loss") else 0)).backward()
            if (step, source) == (3, "gradient"):
                model.bias.grad[0] = float("inf")
            nn.utils.clip_grad_norm_(model.parameters(), 1)
            optimizer.step()
        return status()

    assert ranks(program)[0].non_finite_step == 3


@pytest.mark.parametrize(("kind", "expected"), [(torch.optim.Adam, 5), (torch.optim.SGD, UNKNOWN)])
def test_the_resumed_step_comes_from_the_optimizer(ranks, tmp_path, kind, expected):
    def first():
        model, optimizer = trainable(kind)
        train(model, optimizer, steps=5)
        torch.save(optimizer.state_dict(), tmp_path / "state")
        train(model, optimizer)
        torch.save(optimizer.state_dict(), io.BytesIO())
        with pytest.raises(RuntimeError):
            torch.save({}, tmp_path / "missing" / "state")
        return status()

    def second():
        model, optimizer = trainable(kind)
        optimizer.load_state_dict(torch.load(tmp_path / "state", weights_only=True))
        train(model, optimizer, steps=2)
        return status()

    [saved], [resumed] = ranks(first), ranks(second)
    assert (saved.resumed_step, saved.checkpoint_steps) == (0, 5) and 0 < saved.checkpoint_end < saved.last_step
    assert (resumed.resumed_step, resumed.steps) == (expected, 2)


@pytest.mark.slow
def test_distributed_checkpoints_are_seen_and_add_no_step(ranks, tmp_path):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

    def program(rank):
        model, optimizer = trainable()
        get_optimizer_state_dict(model, optimizer)
        train(model, optimizer, steps=2)
        dcp.save(model.state_dict(), checkpoint_id=tmp_path / "2")
        train(model, optimizer)
        saved = status()
        future = dcp.async_save(model.state_dict(), checkpoint_id=tmp_path / "3")
        future.result()
        return saved, status()

    for saved, later in ranks(program, 2):
        assert (saved.steps, saved.resumed_step, saved.checkpoint_steps, later.checkpoint_steps) == (3, 0, 2, 3)
        assert saved.samples[2].other == saved.checkpoint > 0


class Slow:
    """An item of a data set or of a checkpoint, which notes the published phase while it takes 20 ms."""

    phases = []  # noqa: RUF012

    def __len__(self):
        return 2

    def __getitem__(self, index):
        self.phases.append(status().phase)
        time.sleep(0.02)
        return torch.ones(4)

    def __reduce__(self):
        self[0]
        return int, ()


def test_time_is_split_without_overlap(ranks, tmp_path):
    def program():
        model, optimizer = trainable()
        train(model, optimizer)
        list(DataLoader(Slow()))
        train(model, optimizer)
        gc.collect()
        train(model, optimizer)
        wrapper = nn.Sequential(model).eval()
        Slow()[0]
        list(DataLoader(Slow()))
        torch.save(Slow(), tmp_path / "state")
        model.train()
        train(model, optimizer)
        # Training in evaluation mode is no evaluation.
        wrapper.eval()
        list(DataLoader(Slow()))
        train(model, optimizer)
        return status(), Slow.phases

    [(result, phases)] = ranks(program)
    _, loading, collecting, evaluating, frozen = result.samples
    assert phases[:6] == [probed.DATA] * 2 + [probed.EVALUATION] + [probed.DATA] * 2 + [probed.CHECKPOINT]
    assert loading.data >= 40_000 and loading.other == 0 and frozen.data >= 40_000 and frozen.other == 0
    assert collecting.gc > 0 and collecting.data == 0
    assert result.evaluation >= 60_000 and result.checkpoint >= 20_000 and evaluating.data == 0
    assert evaluating.other == pytest.approx(result.evaluation + result.checkpoint, abs=2)
    assert all(sample.data + sample.gc + sample.other <= sample.total for sample in result.samples)
    tracks = dict(probed.tracks(tmp_path))
    assert tracks["steps"] == [f"step {n}" for n in range(1, 6)]
    assert set(tracks["phases"]) == {"data loading", "checkpoint", "evaluation"}


@pytest.mark.slow
def test_the_evaluation_of_a_transformers_model_is_seen(ranks):
    def program():
        from transformers import GPT2Config, GPT2Model

        train(*trainable())
        model = GPT2Model(GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1))
        model.eval()
        return status().phase

    assert ranks(program) == [probed.EVALUATION]


def test_a_program_that_reports_its_steps_has_no_duplicate_tracks(ranks, tmp_path):
    job = pytest.importorskip("firefly.job")

    def program():
        model, optimizer = trainable()
        for step in range(100, 103):
            train(model, optimizer)
            status()
            job.report_progress(step)
            job.report(loss=1.0)
        status()

    ranks(program)
    tracks = [track for track in probed.tracks(tmp_path) if track[0] != "phases"]
    assert [name for name, _ in tracks] == ["steps", "value: loss"] and tracks[0][1] == ["step 101", "step 102"]


def test_forward_passes_are_progress_and_a_loop_in_a_module_is_not(ranks):
    class Polling(nn.Module):
        def forward(self, polls):
            for _ in range(polls):
                time.sleep(0.01)

    def program():
        train(*trainable())
        stepped, model, deadline = status().last_progress, Polling(), time.monotonic() + 60
        model(250)
        assert status().last_progress == stepped
        while status().last_progress == stepped:
            assert time.monotonic() < deadline
            model(3)
            model(4)

    ranks(program)


DELAY = 0.06


class Delay(torch.autograd.Function):
    @staticmethod
    def forward(context, tensor, seconds):
        context.seconds = seconds
        return tensor.clone()

    @staticmethod
    def backward(context, gradient):
        time.sleep(context.seconds)
        return gradient, None


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize(
    "place",
    [
        "backward",
        "all_reduce",
        *(
            pytest.param(place, marks=pytest.mark.slow)
            for place in ("forward", "nested backward", "buffers", "functional")
        ),
    ],
)
def test_the_others_wait_for_a_slow_rank(ranks, backend, place):
    from torch.distributed import _functional_collectives as functional

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4) if place == "buffers" else nn.Identity())

        def forward(self, batch, delay):
            time.sleep(delay * (place != "backward"))
            if place == "nested backward":
                return checkpoint(self.layer, batch.requires_grad_(), use_reentrant=True)
            return Delay.apply(self.layer(batch), delay * (place == "backward"))

    def program(rank):
        is_manual = place in ("all_reduce", "functional")
        model = Model() if is_manual else DistributedDataParallel(Model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for _ in range(7):
            time.sleep(DELAY * rank * (place == "buffers"))
            model(torch.ones(2, 4), DELAY * rank * (place != "buffers")).sum().backward()
            if place == "all_reduce":
                dist.all_reduce(torch.ones(1))
            elif place == "functional":
                functional.all_reduce(torch.ones(1), "sum", dist.group.WORLD).add(1)
            optimizer.step()
        return status()

    fast, slow = ranks(program, 2, backend)
    assert (fast.rank, slow.rank, slow.world_size, slow.flags) == (0, 1, 2, 0) and fast.workload == slow.workload
    assert own_time(slow) >= DELAY and own_time(slow) - own_time(fast) > DELAY / 3


def test_pipeline_stages_with_equal_shapes_have_different_workloads(ranks):
    def program(rank):
        model, optimizer = trainable()
        (dist.recv if rank else dist.send)(torch.ones(1), 1 - rank)
        train(model, optimizer, steps=2)
        return status()

    first, last = ranks(program, 2)
    assert first.workload != last.workload and first.flags == last.flags == probed.IS_PIPELINED
    assert first.samples[1].wait == UNKNOWN, "a step without a visible collective"


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_missing_rank_is_behind_in_its_group(ranks, tmp_path, backend):
    def program(rank):
        pids = [None, None]
        dist.all_gather_object(pids, os.getpid())
        seen = None
        if rank == 1:
            seen = [await_status(lambda s: s.details.get("groups"), pid=pid) for pid in pids]
            os.kill(pids[0], signal.SIGSTOP)
            assert status(pid=pids[0]).phase == probed.COLLECTIVE
            os.kill(pids[0], signal.SIGCONT)
        dist.all_reduce(torch.ones(1))
        assert status().phase == probed.NO_PHASE
        await_status(lambda s: "groups" not in s.details)
        return seen

    waiting, missing = ranks(program, 2, backend)[1]
    [ahead], [behind] = waiting.details["groups"], missing.details["groups"]
    assert (waiting.phase, missing.phase) == (probed.COLLECTIVE, probed.NO_PHASE)
    assert (ahead["backend"], ahead["size"], ahead["members"]) == (backend, 2, [])
    assert ahead["enqueued"] - 1 == behind["enqueued"] == behind["completed"]
    if hasattr(torch._C._distributed_c10d, "FlightRecorderHook"):
        assert (ahead["completed"], ahead["operation"]) == (behind["completed"], "all_reduce")
        assert ahead["location"].startswith("test_probe.py:")


def test_a_loss_accepts_hooks_after_a_backward_pass_with_ddp(ranks):
    def program(rank):
        model, calls = DistributedDataParallel(nn.Linear(4, 4)), []
        loss = model(torch.ones(4)).sum()
        loss.backward(retain_graph=True)
        with loss.register_hook(calls.append):
            torch.autograd.grad(loss, model.module.bias)
        return len(calls)

    assert ranks(program, 2) == [1, 1]


@pytest.mark.slow
def test_transformers_ranks_save_the_same_step_although_their_timers_differ(ranks):
    def main(rank):
        from transformers.trainer_jit_checkpoint import JITCheckpointCallback

        state, control = SimpleNamespace(global_step=0), SimpleNamespace(should_training_stop=False)
        callback, saved = JITCheckpointCallback(), []
        callback.set_trainer(SimpleNamespace(args=SimpleNamespace(enable_jit_checkpoint=True), state=state))
        callback.jit_manager.execute_jit_checkpoint = lambda: saved.append(state.global_step)
        callback.jit_manager.kill_wait = [0, 1000][rank]
        for step in range(1, 4):
            if step == 2:
                signal.raise_signal(signal.SIGTERM)
            callback.on_pre_optimizer_step(None, state, control)
            state.global_step = step
            for turn in range(2):
                if turn == rank and not saved:
                    callback.on_step_end(None, state, control)
                dist.barrier()
            if control.should_training_stop:
                break
        for timer in threading.enumerate():
            getattr(timer, "cancel", bool)()
        return saved

    assert ranks(main, world=2) == [[2], [2]]


def test_a_step_makes_no_system_call_and_writes_only_its_count(ranks):
    def program():
        model, optimizer = trainable()
        train(model, optimizer)
        calls = set()

        def note(frame, event, function):
            if "_firefly_probe" in frame.f_code.co_filename and event in ("call", "c_call"):
                calls.add(frame.f_code.co_name if event == "call" else function.__module__)

        # Without the monitor, as in a process that is stopped or killed.
        with sys.modules["_firefly_probe"].probe._monitor._busy:
            sys.setprofile(note)
            train(model, optimizer, steps=3)
            sys.setprofile(None)
            return calls, status(pid=os.getpid()).steps

    [(calls, steps)] = ranks(program)
    assert steps == 4 and "_end_step" in calls and not calls & {"posix", "publish"}


def test_samples_have_the_cpu_time_of_the_training_thread(ranks):
    def program():
        model, optimizer = trainable()
        means = []
        for is_busy in (False, True, False):
            for _ in range(3):
                end = time.thread_time() + 0.03
                while is_busy and time.thread_time() < end:
                    pass
                time.sleep(0.03)
                train(model, optimizer)
            means.append(sum(sample.cpu for sample in status().samples[-3:]) / 3e6)
        return means

    [(_, busy, idle)] = ranks(program)
    assert idle < 0.015 < busy < 0.1
