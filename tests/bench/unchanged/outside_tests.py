"""Runs tests that ship with CPython and torch, and writes their outcomes as JSON: outside_tests.py SUITE FILE"""

import hashlib
import json
import os
import runpy
import sys
import unittest
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

Outcomes = Iterator[tuple[str, str]]
MAX_MODULE_INPUTS = 8


def outcome(test: Callable[[], Any]) -> str:
    """A hash of the test's tensors and numbers, and of the random state after it. Or the type of its error."""
    torch.manual_seed(0)
    try:
        leaves = tree_leaves([test(), torch.rand(1)])
    except Exception as error:  # noqa: BLE001 - an error is an outcome
        return f"fail: {type(error).__name__}"
    values = [leaf.to_dense().tolist() if torch.is_tensor(leaf) else leaf for leaf in leaves]
    return f"pass: {hashlib.sha256(repr(values).encode()).hexdigest()}"


def cpython() -> Outcomes:
    def cases(suite: Any) -> Iterator[unittest.TestCase]:
        for test in suite:
            yield from cases(test) if isinstance(test, unittest.TestSuite) else [test]

    # The probe's thread and its other hooks start with the first step.
    torch.optim.SGD([torch.ones(1, requires_grad=True)]).step()
    modules = [f"test.test_{name}" for name in ("sys", "signal", "threading", "site", "warnings", "atexit")]
    for test in cases(unittest.defaultTestLoader.loadTestsFromNames(modules)):
        result = unittest.TestSuite([test]).run(unittest.TestResult())
        print(*(text for _, text in result.errors + result.failures), end="")
        yield test.id(), "skip" if result.skipped else "pass" if result.wasSuccessful() else "fail"


def optimizers() -> Outcomes:
    from torch.testing._internal.common_optimizers import optim_db

    def train(info: Any, options: dict[str, Any], compiles: bool) -> Any:
        def backend(graph: Any, _: Any) -> Any:
            graphs.append(len(graph.graph.nodes))
            return graph.forward

        def closure() -> Any:
            optimizer.zero_grad()
            (loss := model(torch.tensor([0, 2])).square().sum()).backward()
            return loss

        torch.compiler.reset()
        graphs: list[int] = []
        model = torch.nn.Embedding(3, 3, sparse=info.only_supports_sparse_grads)
        optimizer = info.optim_cls(model.parameters(), **options)
        step = torch.compile(optimizer.step, backend=backend) if compiles else optimizer.step
        for _ in range(3):
            closure()
            step(*[closure] * info.step_requires_closure)
        return model.weight, optimizer.state_dict()["state"], graphs

    for info in optim_db:
        for number, case in enumerate(info.optim_inputs_func(device="cpu")):
            yield f"{info.name} {number}", outcome(partial(train, info, case.kwargs, False))
        if not info.step_requires_closure:
            yield f"{info.name} compiled", outcome(partial(train, info, {}, True))


def modules() -> Outcomes:
    from torch.testing._internal.common_modules import module_db

    def run(kind: Any, case: Any) -> Any:
        module = kind(*case.constructor_input.args, **case.constructor_input.kwargs)
        forward = partial(module, *case.forward_input.args, **case.forward_input.kwargs)
        tree_leaves(forward())[0].sum().backward()
        if parameters := list(module.parameters()):
            torch.nn.utils.clip_grad_norm_(parameters, 1)
            torch.optim.SGD(parameters).step()
        module.eval()
        return forward(), parameters

    for info in module_db:
        torch.manual_seed(0)
        cases = info.module_inputs_func(info, device="cpu", dtype=torch.float32, requires_grad=True, training=True)
        for number, case in enumerate(cases[:MAX_MODULE_INPUTS]):
            yield f"{info.name} {number}", outcome(partial(run, info.module_cls, case))


def distributed() -> Outcomes:
    suite = runpy.run_path(str(Path(__file__).resolve().parents[3] / "python/suite/torch_suite.py"))
    os.environ.update(suite["environment"]("gloo", 2, Path.cwd()), FIREFLY_INSTALL_AS="")
    suite["worker"]("gloo", 2, ".*", Path("lines"))
    for line in map(json.loads, Path("lines").read_text().splitlines()[:-1]):
        yield line["test"], line["outcome"]


if __name__ == "__main__":
    name, file = sys.argv[1:]
    del sys.argv[1:]
    outcomes = dict(globals()[name]())
    probe = getattr(sys.modules.get("_firefly_probe"), "probe", None)
    Path(file).write_text(json.dumps({"has_probe": bool(probe and probe.trainer), "outcomes": outcomes}))
