"""A dry run of two training steps as one of many ranks, without communication or computation.

It uses torch's fake tensors, fake process group and memory tracker.
"""

import sys
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial, wraps
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed._functional_collectives import all_to_all_single
from torch.distributed._tools.mem_tracker import MemTracker
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils.weak import WeakIdKeyDictionary

from firefly._torch_versions import since
from firefly.data import Batches
from firefly.data_order import share

from .experts import ddp_ignored, expert_groups, moe_layers
from .fused_experts import Dispatcher, fused_experts
from .memory import format_bytes
from .pipeline import SCHEDULES, split
from .plan import Plan, PlanError
from .processes import Finished, ScriptError, in_subprocesses, resolve_plan, run_script
from .run import Run
from .schedule import Schedule, play
from .shard import Sharder
from .step import Part
from .tensor import keep_ties
from .tree import map_tensors, total_bytes
from .verify import verify

__all__ = ["Estimate", "check", "simulate", "verify"]


@dataclass
class Estimate:
    """The resources that one rank needs for a step."""

    plan: Plan = field(default_factory=Plan)
    memory: dict[str, int] = field(default_factory=dict)
    """Bytes by kind at the peak, and their sum as `Total`."""
    sent: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Bytes by (operation, mesh dimension). Each call counts its larger side, as in `firefly.stats()`."""
    idle: float = 0.0
    """The fraction of time spent waiting for other pipeline stages."""
    experts: bool = False
    """Whether the model has experts. If so, the figures assume an even load."""


def simulate(script: str, arguments: Sequence[str], plan: str | None, ranks: int | None, stage: int = 0) -> Estimate:
    """Runs `script` as the first rank of a pipeline stage. The calling process is unusable afterwards."""
    result = Estimate()

    def start(own: str | Plan | None = None, **_: Any) -> Run:
        wanted = resolve_plan(plan, own, ranks)
        size = wanted.dp * wanted.tensor_ranks * wanted.pp
        dist.init_process_group("fake", store=FakeStore(), rank=stage * (size // wanted.pp), world_size=size)
        result.plan = wanted
        return _Run(wanted, result)

    # torch reads rank numbers from meshes, so they need real tensors.
    make = DeviceMesh.__init__
    DeviceMesh.__init__ = _with_real_tensors(make)  # type: ignore[method-assign]
    # Interleaved microbatches confuse only the per-module statistics, which are not used.
    warnings.filterwarnings("ignore", "The module hierarchy tracking")
    if run_script(script, arguments, start):
        return result
    raise PlanError(f"{script} ended before its second step: it needs firefly.scale.start, and two batches")


def _with_real_tensors(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        with _disable_current_modes():
            return function(*args, **kwargs)

    return call


class _Run(Run):
    """A run whose model has no data from `shard` on."""

    def __init__(self, plan: Plan, result: Estimate) -> None:
        # The order of sums does not change memory or traffic.
        super().__init__(replace(plan, reproducible=False), torch.device("cpu"))
        self._result, self._fake = result, FakeTensorMode(allow_non_fake_inputs=True)
        # The cache of older versions fails on process groups.
        self._fake.cache_enabled &= since(15)
        self._steps = 0
        self._sent_by_ddp = Counter[tuple[str, str]]()

    def shard(self, model: nn.Module, optimizer: Any, loss: Any = None, **options: Any) -> Any:
        self._record = _Record(self.mesh, self._result)
        with self._fake, self._record:
            _make_fake(model, self._fake)
            self._result.experts = bool(expert_groups(model))
            for layer in moe_layers(model):
                layer.experts.forward = partial(_even_load, layer.experts)  # type: ignore[method-assign]
            for experts in fused_experts(model):
                # The alternative of transformers, a loop over the chosen experts, needs data.
                if hasattr(getattr(experts, "config", None), "_experts_implementation"):
                    experts.config._experts_implementation = "grouped_mm"
            if self.plan.pp > 1:
                stages = split(self, model, every=True)
            shared = super().shard(model, optimizer, loss, **options)
            if self._pipeline:
                engine = self._pipeline.engine
                engine.router.models = dict(enumerate(stages))
                engine.schedule = partial(_with_full_backwards, engine.schedule)
        if len(self._trained) == 1:
            self._memory = _Memory()
            shared[1].register_step_post_hook(lambda *_: self._after())
        self._memory.track_external(*self._trained[-1].parts, shared[1])
        return shared

    def batches(self, dataset: Any, batch_size: int, **options: Any) -> Iterator[Any]:
        for name in ("epochs", "checkpoints", "every", "also", "prefetch_factor", "persistent_workers"):
            options.pop(name, None)
        # Without other ranks, load the global batch and keep the largest part.
        options |= {"rank": 0, "ranks": 1, "num_workers": 0}
        most = -(-batch_size // self.plan.dp)

        def without_data(batch: Any) -> Any:
            return map_tensors(lambda each: self._fake.from_tensor(each[:most] if each.ndim else each), batch)

        if self._loop:
            # One batch is enough for a nested evaluation loop.
            with _disable_current_modes():
                batch = without_data(next(iter(Batches(dataset, batch_size, **options))))
            yield batch
            return
        self._loop, data = self, Batches(dataset, batch_size, **options)
        while True:
            for batch in map(without_data, data):
                size = min(most, data.size)
                self._part, self._given = Part(0, self.plan.dp, size * self.plan.dp), True
                self._weighting.begin(batch, size, 1.0)
                if self._pipeline:
                    # Do this before memory is tracked, because it also runs the other ranks' stages.
                    with self._fake, self._record:
                        calls = self._pipeline.calls(*self._microbatches(batch), nullcontext)
                        self._pipeline.engine.prepare(calls)
                    played = play(SCHEDULES[self.plan.schedule](self.plan.pp, len(calls)))
                    self._result.idle = max(played.idle) / played.time
                # The loop body runs on fake tensors.
                with self._fake, self._memory, self._record:
                    yield batch

    def stop(self) -> None:
        """A dry run ends after its second step in any case."""

    def _sharder(self, model: nn.Module, layers: Sequence[str] | None, methods: Sequence[str]) -> Sharder:
        sharder = super()._sharder(model, layers, methods)
        sharder.replicate = self._replicate  # type: ignore[method-assign]
        sharder.dispatcher = _EvenDispatcher
        return sharder

    def _replicate(self, module: nn.Module) -> nn.Module:
        # DDP needs real data. It sends each gradient and buffer once, in place.
        others = ddp_ignored(module)
        params = [param for name, param in module.named_parameters() if name not in others and param.requires_grad]
        buffers = [
            each for name, each in module.named_buffers() if name not in others and not self._weighting.rules.exact
        ]
        for operation, given in ("all-reduce", params), ("broadcast", buffers):
            if given:
                self._sent_by_ddp[operation, "dp"] += total_bytes(given)
        return module

    def _after(self) -> None:
        self._steps += 1
        if self._steps == 1:
            # The first step creates the optimizer state, so the second is representative.
            self._memory.reset_mod_stats()
            self._result.sent.clear()
            return
        (peak,) = self._memory.get_tracker_snapshot("peak").values()
        self._result.memory = {getattr(kind, "value", kind): size for kind, size in peak.items()}
        self._result.sent += self._sent_by_ddp
        raise Finished


class _Memory(MemTracker):
    """torch's memory tracker, extended to models that are called several times per step."""

    memory_tracking: WeakIdKeyDictionary

    def _pre_fw_hook(self, module: nn.Module, inputs: Any) -> None:
        whole = not set(self._mod_tracker.parents) - {"Global", self._mod_tracker.get_known_fqn(module)}
        if whole and not self._mod_tracker.is_bw and module in self.memory_tracking:
            del self.memory_tracking[module]
        super()._pre_fw_hook(module, inputs)

    def _update_peak_stats(self, peak_state: Any) -> None:
        # Only the overall peak is used. Visiting every module after every operation is too slow for deep models.
        modules, self.memory_tracking = self.memory_tracking, WeakIdKeyDictionary()
        super()._update_peak_stats(peak_state)
        self.memory_tracking = modules


def _with_full_backwards(make: Callable[[int, int], Schedule], ranks: int, microbatches: int) -> Schedule:
    """Merges split backward passes, which torch's memory tracker cannot follow."""
    schedule = make(ranks, microbatches)
    actions = [[each for each in actions if each.kind != "W"] for actions in schedule.actions]
    whole = [tuple(each._replace(kind="B") if each.kind == "I" else each for each in some) for some in actions]
    return replace(schedule, actions=tuple(whole), paired=frozenset())


def _even_load(experts: Any, tokens: torch.Tensor, _: torch.Tensor) -> torch.Tensor:
    """Runs the experts with an even load, because routing is unknown without data."""
    group, mine = experts.group, len(experts)
    ranks = group.size() if group else 1
    if group:
        # The exchange of token counts.
        counts = torch.zeros(len(experts.places), dtype=torch.long)
        dist.all_to_all_single(
            counts.new_empty(mine * ranks), counts, [mine] * ranks, _shares(len(counts), ranks), group
        )
        sent = _shares(len(tokens), ranks)
        tokens = all_to_all_single(tokens, sent, sent, group)
    made = experts._compute(tokens, _shares(len(tokens), mine), {})
    return all_to_all_single(made, sent, sent, group) if group else made


class _EvenDispatcher(Dispatcher):
    @staticmethod
    def split_sizes(counts: torch.Tensor, tokens: int) -> list[int]:
        return _shares(tokens, len(counts))


def _shares(number: int, parts: int) -> list[int]:
    return [len(share(range(number), part, parts)) for part in range(parts)]


def _make_fake(model: nn.Module, mode: FakeTensorMode) -> None:
    """Replaces all parameters and buffers with fake tensors."""

    def fake(tensor: torch.Tensor) -> torch.Tensor:
        # A model on the meta device needs no initialisation for an estimate.
        return torch.empty(tensor.shape, dtype=tensor.dtype) if tensor.is_meta else mode.from_tensor(tensor.detach())

    with keep_ties(model):
        for module in model.modules():
            for name, param in list(module.named_parameters(recurse=False)):
                module.register_parameter(name, nn.Parameter(fake(param), param.requires_grad))
            for name, buffer in module._buffers.items():
                module._buffers[name] = buffer if buffer is None else fake(buffer)


class _Record(TorchDispatchMode):
    """Counts the bytes sent, and returns placeholders when a script reads a value."""

    def __init__(self, mesh: DeviceMesh, result: Estimate) -> None:
        super().__init__()
        self._sent = result.sent
        self._names: dict[str, str] = {
            mesh[name].get_group().group_name: name for name in reversed(mesh.mesh_dim_names or ())
        }

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is torch.ops.aten._local_scalar_dense.default:
            # A number that autograd has saved, such as the factor of a loss, arrives as itself.
            if not isinstance(args[0], torch.Tensor):
                return args[0]
            return {torch.bool: True}.get(args[0].dtype, 1.0 if args[0].is_floating_point() else 1)
        if function is torch.ops.aten.bincount.default:
            # The output size depends on the data. Callers that count experts pass `minlength`.
            return args[0].new_empty(kwargs["minlength"] if kwargs else args[2], dtype=torch.long)
        if DTensor in types:
            # DTensor dispatches again with the local shards.
            return NotImplemented
        if function is torch.ops.aten._grouped_mm.default:
            # Its fake implementation takes only bf16.
            left, right = args[:2]
            groups = [len(args[2] if len(args) > 2 else kwargs["offs"])] if left.ndim == right.ndim == 2 else []
            return left.new_empty(*groups, left.shape[-2], right.shape[-1])
        if function is torch.ops.c10d.allreduce_coalesced_.default:
            # The coalesced operation has no fake implementation, but the single one has.
            tensors, group, operation, *rest = args
            answer = [torch.ops.c10d.allreduce_([each], group, operation, None, *rest)[1] for each in tensors][-1]
        else:
            answer = function(*args, **(kwargs or {}))
        if function.namespace in ("c10d", "_c10d_functional"):
            operation = function._opname.replace("_", "")
            name = next((name for part, name in _OPERATIONS.items() if part in operation), None)
            if name is not None:
                self._sent[name, self._group(args)] += max(map(total_bytes, (*args, answer)))
        return answer

    def _group(self, args: Sequence[Any]) -> str:
        """Returns the mesh dimension of a call, from its group or group name."""
        groups = [
            dist.ProcessGroup.unbox(arg) for arg in args if isinstance(arg, torch.ScriptObject) and _is_group(arg)
        ]
        given = [*(group.group_name for group in groups), *args]
        return next((self._names[each] for each in given if isinstance(each, str) and each in self._names), "all")


_OPERATIONS = {
    "allreduce": "all-reduce",
    "allgather": "all-gather",
    "reducescatter": "reduce-scatter",
    "alltoall": "all-to-all",
    "broadcast": "broadcast",
    "send": "send",
}


def _is_group(value: torch.ScriptObject) -> bool:
    return "ProcessGroup" in str(value._type())


def check(script: str, arguments: Sequence[str], plan: str | None, ranks: int | None) -> int:
    """Prints a plan's resource needs, or why it is rejected. Returns the exit code."""
    stages: list[Estimate] = []
    try:
        while not stages or len(stages) < stages[0].plan.pp:
            stages += in_subprocesses(partial(simulate, script, arguments, plan, ranks, len(stages)))
    except ScriptError as error:
        print(error, file=sys.stderr)
        return 1
    print(describe(stages))
    return 0


def describe(stages: Sequence[Estimate]) -> str:
    """Formats the report for the rank with the most memory."""
    plan = stages[0].plan
    at, largest = max(enumerate(stages), key=lambda each: each[1].memory["Total"])
    where = f" of stage {at + 1}, the largest" if plan.pp > 1 else ""
    lines = [
        f"{plan}: {plan.dp * plan.tensor_ranks * plan.pp} ranks",
        f"memory of a rank{where}: {format_bytes(largest.memory['Total'])}",
    ]
    lines += [f"    {name:<14}{format_bytes(largest.memory.get(kind, 0)):>10}" for kind, name in _KINDS.items()]
    if plan.pp > 1:
        lines.insert(1, f"waiting for other stages: {largest.idle:.0%} of the time, if all stages are equally fast")
    if largest.experts:
        lines.insert(1, "if all experts get equally many tokens:")
    lines.append("sent in a step, for each rank:" if largest.sent else "nothing is sent in a step")
    for (operation, ranks), size in sorted(largest.sent.items()):
        lines.append(f"    {operation:<14}{format_bytes(size):>10}  among the ranks of {ranks}")
    return "\n".join(lines)


_KINDS = {
    "Parameter": "weights",
    "Buffer": "buffers",
    "Gradient": "gradients",
    "Optstate": "optimizer",
    "Temp": "backward",
    "Activation": "activations",
}
