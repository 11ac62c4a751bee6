"""The probe in agent/probe must not change a program, and must report the program's failure."""

import ast
import functools
import gc
import inspect
import os
import pickle
import random
import signal
import subprocess
import sys
import threading
import traceback
import warnings
from unittest import mock

import probed
import pytest
import torch
import torch._dynamo
import torch.distributed as dist
from firefly._torch_versions import since
from harness import run
from probed import status
from test_probe import BACKENDS, ranks, train, trainable  # noqa: F401
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader


def python(code, variables):
    command = [sys.executable, "-c", code]
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=300, check=False)


def with_and_without_probe(tmp_path, function, world=1):
    def main(has_probe, rank):
        if has_probe:
            probed.activate(tmp_path)
        store = dist.FileStore(str(tmp_path / f"store-{has_probe}"), world)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=world)
        torch.manual_seed(rank)
        random.seed(rank)
        result = function()
        assert not has_probe or status()
        return result

    return [run(world, functools.partial(main, has_probe), init=False) for has_probe in (True, False)]


def test_the_sources_are_valid_in_python_3_8():
    for path in probed.PROBE.rglob("*.py"):
        ast.parse(path.read_text(), feature_version=(3, 8))


@pytest.mark.parametrize("shadowed", [None, "print('theirs')", "import missing_module"])
def test_a_python_without_torch_sees_no_difference(tmp_path, shadowed):
    if shadowed:
        (tmp_path / "sitecustomize.py").write_text(shadowed)
    code = "import sys; print(sys.path, sorted(set(sys.modules) - {'sitecustomize'}))"
    if shadowed == "print('theirs')":
        code += "; import sitecustomize; print(sitecustomize.__file__)"
    variables = probed.environment(tmp_path, tmp_path)
    ours = python(code, variables)
    plain = python(code, {**variables, "PYTHONPATH": variables["PYTHONPATH"].split(os.pathsep, 1)[1]})
    assert (ours.stdout, ours.stderr, ours.returncode) == (plain.stdout, plain.stderr, 0)


@pytest.mark.parametrize(("switch", "files"), [("1", 1), ("0", 0)])
def test_an_old_torch_turns_the_probe_off(tmp_path, switch, files):
    (tmp_path / "torch.py").write_text("__version__ = '2.3.1+cpu'\n_C = None")
    code = "import torch; print(type(torch.__loader__).__name__, torch.__spec__.loader is torch.__loader__)"
    result = python(code, {**probed.environment(tmp_path, tmp_path), "FIREFLY_PROBE": switch})
    assert (result.stdout, result.stderr) == ("SourceFileLoader True\n", "")
    errors = [probed.decode(path.read_bytes()).details["error"] for path in tmp_path.glob("*.probe")]
    assert errors == ["torch 2.3.1+cpu is not supported; use torch 2.4 or newer"] * files


def test_results_random_states_and_pickles_are_identical(tmp_path):
    def program():
        model = DistributedDataParallel(nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout()))
        optimizer = torch.optim.AdamW(model.parameters())
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2)
        for batch in DataLoader(torch.randn(16, 4), batch_size=4, shuffle=True):
            model(batch).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            schedule.step()
            model.eval().train()
        functions = pickle.dumps([torch.save, torch.load, nn.utils.clip_grad_norm_, nn.Module.eval, type(optimizer)])
        attributes = [sorted(vars(item)) for item in (model, optimizer, schedule)]
        next_hook = torch.utils.hooks.RemovableHandle.next_id
        weights = [tensor.tolist() for tensor in model.state_dict().values()]
        return weights, torch.get_rng_state().tolist(), random.getstate(), functions, attributes, next_hook

    ours, plain = with_and_without_probe(tmp_path, program, world=2)
    assert ours == plain
    assert [result.steps for result in probed.statuses(tmp_path)] == [4, 4]


@pytest.mark.slow
@pytest.mark.parametrize("region", ["model", "step"])
def test_compiled_graphs_are_identical(tmp_path, region):
    def program():
        graphs, (model, optimizer) = [], trainable()

        def backend(graph, inputs):
            graphs.append(graph.code)
            return graph.forward

        def forward(batch):
            model.eval()
            total = model(batch).sum()
            model.train()
            return total

        def step(loader):
            forward(next(loader)).backward()
            dist.all_reduce(model.bias.grad)
            nn.utils.clip_grad_norm_(model.parameters(), 1)
            optimizer.step()
            torch.save(model.bias, tmp_path / "bias")

        if region == "model":
            forward = torch.compile(forward, backend=backend, fullgraph=since(12))
        else:
            step = torch.compile(step, backend=backend)
        loader = iter(DataLoader(torch.ones(3, 4)))
        for _ in range(3):
            step(loader)
        return graphs, model.weight.tolist()

    ours, plain = with_and_without_probe(tmp_path, program)
    assert ours == plain and ours[0][0]
    [result] = probed.statuses(tmp_path)
    assert result.steps == 3 and result.compilation > 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["wait", "clip", "step", "own step", "eval", "scale", "next", "save"])
def test_observed_functions_compile_alike(tmp_path, name):
    class Own(torch.optim.SGD):
        @torch.no_grad()
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                parameter -= parameter.grad

    def overlap(tensor):
        dist.all_reduce(tensor, async_op=True).wait()
        return tensor.sin()

    def program():
        graphs, (model, optimizer) = [], trainable(Own if name == "own step" else torch.optim.Adam)
        train(model, optimizer)
        model(torch.ones(4)).sum().backward()
        function, *arguments = {
            "wait": (overlap, torch.ones(2)),
            "clip": (nn.utils.clip_grad_norm_, [model.bias], 1.0),
            "eval": (lambda x: model.eval()(x), torch.ones(4)),
            "scale": (torch.amp.GradScaler("cpu").scale, torch.ones(())),
            "next": (lambda loader: [batch.sin() for batch in loader], DataLoader(torch.ones(2))),
            "save": (lambda x: torch.save(x.sin(), tmp_path / "x") or x.cos(), torch.ones(2)),
        }.get(name, [optimizer.step])
        torch.compile(function, backend=lambda graph, _: graphs.append(len(graph.graph.nodes)) or graph)(*arguments)
        return graphs

    ours, plain = with_and_without_probe(tmp_path, program)
    assert ours == plain


def test_signatures_callers_warnings_and_mocks_are_identical(tmp_path):
    class Inspecting(list):
        def __getitem__(self, index):
            for level in range(1, 7):
                warnings.warn(str(level), stacklevel=level)
            return sorted({frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(sys._getframe())})

    def program():
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            callers = list(DataLoader(Inspecting([0])))
        model = nn.Linear(4, 4)
        train(model, torch.optim.SGD([*model.parameters(), *nn.LazyLinear(1).parameters()]))
        with mock.patch("time.sleep") as sleep:
            threading.Event().wait(0.7)
        functions = torch.save, nn.Module.eval, torch.optim.SGD.step, torch.optim.SGD.load_state_dict
        signatures = [inspect.getfullargspec(function)[:3] for function in functions]
        lines = [(warning.filename, warning.lineno) for warning in caught]
        return callers, lines, signatures, sleep.call_count, inspect.isbuiltin(sys.exit)

    ours, plain = with_and_without_probe(tmp_path, program)
    assert ours == plain


GREEN = """
from gevent import monkey
monkey.patch_all()
import signal, time, torch
weight = torch.ones(1, requires_grad=True)
optimizer = torch.optim.SGD([weight])
for batch in torch.utils.data.DataLoader(torch.ones(3)):
    (weight * batch).sum().backward(), optimizer.step(), time.sleep(0.3)
print(signal.pthread_sigmask(signal.SIG_BLOCK, []))
"""


@pytest.mark.slow
def test_gevent_keeps_its_signals(tmp_path):
    pytest.importorskip("gevent")
    assert python(GREEN, probed.environment(tmp_path)).stdout == "set()\n"
    assert [result.steps for result in probed.statuses(tmp_path)] == [3]


def test_an_optimizer_class_that_is_pickled_by_value_loads_without_the_probe(ranks):  # noqa: F811
    pickler = pytest.importorskip("cloudpickle")

    def program():
        class Custom(torch.optim.SGD):
            def step(self):
                return "stepped"

        return pickler.dumps(trainable(Custom)[1])

    [data] = ranks(program)
    assert run(1, lambda _: pickle.loads(data).step(), init=False) == ["stepped"]


def test_python_subclasses_of_torchs_native_classes_keep_working(ranks):  # noqa: F811
    class Work(dist.Work):
        def wait(self, timeout=None):
            return True

    class Group(dist.ProcessGroup):
        pass

    def program():
        assert Work().wait()
        # The base class has no backend. An observed method would recurse instead.
        with pytest.raises(RuntimeError, match="backend"):
            Group(0, 1).allreduce([torch.ones(1)])

    ranks(program)


def test_a_torch_function_mode_sees_no_call_of_the_probe(tmp_path):
    class Recorder(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            calls.append(function.__name__)
            return function(*args, **(kwargs or {}))

    def program():
        model = DistributedDataParallel(nn.Linear(4, 4))
        loss = model(torch.ones(4)).sum()
        with Recorder():
            torch.autograd._engine_run_backward((loss,), (torch.ones(()),), False, False, (), **options)
        return calls

    calls, options = [], {"allow_unreachable": True, "accumulate_grad": True}
    ours, plain = with_and_without_probe(tmp_path, program)
    assert ours == plain


def test_an_error_of_the_probe_turns_it_off(ranks, tmp_path):  # noqa: F811
    def program():
        model, optimizer = trainable()
        train(model, optimizer)
        sys.modules["_firefly_probe.trainer"].Sample = None
        train(model, optimizer, steps=3)
        return int(optimizer.state[model.bias]["step"])

    assert ranks(program) == [4]
    [result] = [probed.decode(path.read_bytes()) for path in tmp_path.glob("*.probe")]
    assert result.steps == 1 and result.details["error"].startswith("TypeError at trainer.py:")


def test_a_missing_directory_is_reported_on_standard_error(ranks, tmp_path):  # noqa: F811
    def program():
        os.environ["FIREFLY_TRACE"] = str(tmp_path / "missing")
        with open(tmp_path / "errors", "w") as sys.stderr:
            train(*trainable(), steps=2)
        sys.stderr = sys.__stderr__

    ranks(program)
    [line] = (tmp_path / "errors").read_text().splitlines()
    assert line.startswith("firefly: the probe is off: FileNotFoundError")


def test_exceptions_of_signal_handlers_reach_the_program(ranks):  # noqa: F811
    def handler(number, frame):
        raise TimeoutError

    def program():
        signal.signal(signal.SIGUSR2, handler)
        send = functools.partial(signal.pthread_kill, threading.get_ident(), signal.SIGUSR2)
        model, optimizer = trainable()
        train(model, optimizer)
        trainer = sys.modules["_firefly_probe.trainer"]
        sample, trainer.Sample = trainer.Sample, lambda _: send()
        with pytest.raises(TimeoutError):
            train(model, optimizer)
        trainer.Sample = sample
        train(model, optimizer)
        assert status().steps == 2
        # The collector would discard an exception from a handler that runs in a callback written in Python.
        assert gc.callbacks[-1].func is getattr

    ranks(program)


def test_a_torn_update_leaves_the_previous_state(ranks, tmp_path):  # noqa: F811
    ranks(lambda: train(*trainable(), steps=2))
    [path] = tmp_path.glob("*.probe")
    steps = []
    for slot in (512, 768):
        data = bytearray(path.read_bytes())
        data[slot + 16] ^= 0x40
        steps.append(probed.decode(bytes(data)).steps)
    assert max(steps) == 2 and min(steps) >= 1


class Broken:
    def __len__(self):
        return 4

    def __getitem__(self, index):
        if index == 2:
            raise ValueError("a bad sample \udc80\x01" + "é" * 50_000)
        return torch.ones(4)


def load_and_train(rank, workers):
    model, optimizer = trainable()
    for _ in DataLoader(Broken(), num_workers=workers, multiprocessing_context="fork" if workers else None):
        train(model, optimizer)


@pytest.mark.parametrize("workers", [0, 1])
def test_the_exception_of_a_child_process_names_the_users_line(ranks, tmp_path, workers):  # noqa: F811
    def program():
        with pytest.raises(torch.multiprocessing.ProcessRaisedException) as caught:
            torch.multiprocessing.start_processes(load_and_train, (workers,), start_method="fork")
        return str(caught.value)

    [text] = ranks(program)
    [result] = probed.statuses(tmp_path)
    failure = result.details["failure"]
    assert (
        failure["location"] == f"test_probe_safety.py:{Broken.__getitem__.__code__.co_firstlineno + 2} in __getitem__"
    )
    assert failure["exception"].startswith("ValueError: a bad sample") and not failure["is_communication"]
    assert (failure["step"], result.flags) == (2, probed.HAS_EXITED) and failure["at_ns"] > result.last_step
    assert "_firefly_probe" not in text or sys.version_info < (3, 11)


def record(error):
    sys.modules["_firefly_probe"].probe.record_failure(error)
    return status().details["failure"]


def test_the_lines_of_a_traceback_keep_their_starts(ranks):  # noqa: F811
    def program():
        train(*trainable())
        with pytest.raises(ValueError) as caught:
            raise ValueError("start" + "x" * 9000)
        return record(caught.value)

    [failure] = ranks(program)
    assert failure["location"].endswith(" in program") and failure["step"] == 1
    assert failure["traceback"].startswith("ValueError: startx") and len(failure["traceback"]) == 8000


@pytest.mark.parametrize("backend", BACKENDS)
def test_the_loss_of_a_peer_is_a_follow_up_error(tmp_path, backend):
    def program(rank):
        probed.activate(tmp_path)
        dist.init_process_group(backend, store=dist.FileStore(str(tmp_path / "store"), 2), rank=rank, world_size=2)
        dist.barrier()
        if rank:
            os.kill(os.getpid(), signal.SIGKILL)
        try:
            dist.all_reduce(torch.ones(1))
        except RuntimeError as error:
            return record(error)

    failure = run(2, program, init=False, expect_killed=(1,))[0]
    assert failure["is_communication"] and failure["location"].endswith(" in program"), failure


SCRIPT = """
import sys
import torch

def main():
    for batch in torch.utils.data.DataLoader(torch.ones(2, 4)):
        torch.nn.Linear(3, 3)(batch)

{setup}
main()
"""
LINGERING_THREAD = "import threading; threading.Timer(2, int).start()"


@pytest.mark.parametrize(
    "setup",
    ["assert sys.excepthook is sys.__excepthook__", pytest.param(LINGERING_THREAD, marks=pytest.mark.slow)],
    ids=["plain", "thread"],
)
def test_importing_torch_starts_the_probe_and_an_uncaught_exception_is_recorded(tmp_path, setup):
    result = python(SCRIPT.format(setup=setup), probed.environment(tmp_path))
    [reported] = probed.statuses(tmp_path)
    failure = reported.details["failure"]
    assert result.returncode == 1 and result.stderr.endswith(failure["exception"] + "\n")
    assert (failure["location"], reported.flags) == ("<string>:7 in main", probed.HAS_EXITED)
