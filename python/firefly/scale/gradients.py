"""The gradient work that DDP and `fully_shard` leave out: unused parameters and unsharded parameters."""

import zlib
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import zip_longest
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule

from .ddp import DistributedDataParallel, inner
from .experts import divided_experts, expert_loads
from .methods import only_for
from .plan import Plan, PlanError
from .shard import unsharded_parameters
from .tree import in_backward, local, on_backward
from .weighting import Weighting
from .world import is_dry_run

__all__ = ["Gradients"]

# f32 holds integers up to here exactly.
_MAX_SIGNATURE = 1 << 24
_END = "no further layer"


class Gradients:
    """Makes the gradients of one sharded model equal to those of one process.

    Ranks send zeros for parameters that they did not use. `finish` removes the gradients that no rank produced, so
    that weight decay and momentum skip those parameters.
    """

    def __init__(
        self,
        parts: Sequence[nn.Module],
        plan: Plan,
        group: dist.ProcessGroup,
        device: torch.device,
        weighting: Weighting,
        optimizer: torch.optim.Optimizer,
    ) -> None:
        self._parts, self._plan, self._group, self._device, self._weighting = parts, plan, group, device, weighting
        self._optimizer = optimizer
        self._all = [param for part in parts for param in part.parameters()]
        experts = divided_experts(*parts)
        skipped = {param for group in experts for param in group.parameters()}
        self._params = [param for param in dict.fromkeys(self._all) if param not in skipped]
        self._index = {param: index for index, param in enumerate(self._params)}
        weighting.rules.parameters.update(self._index.items())
        self._unsharded = {param: None for part in parts for param in unsharded_parameters(part)}
        self._used: set[int] = set()
        self._pending = False
        self._units: dict[Any, str] = {
            module: name for part in parts for name, module in part.named_modules() if isinstance(module, FSDPModule)
        }
        self._calls: list[str] = []
        self._first_step = True
        self.stepped = False
        """Whether the optimizer has taken a step during the current batch."""
        if plan.dp == 1 and not plan.reproducible:
            return
        self._hook_parameters()
        if plan.pp > 1:
            return
        model = inner(parts[0])
        model.register_forward_hook(only_for(model, weighting.after_forward), with_kwargs=True)
        model.register_forward_hook(only_for(model, lambda _, args, out: on_backward(out, lambda _: self.begin())))
        if plan.zero and len(self._units) > 1:
            for unit, name in self._units.items():
                unit.register_forward_pre_hook(partial(self._record_call, name), prepend=True)
            model.register_forward_hook(partial(self._record_call, _END))

    @property
    def accumulating(self) -> bool:
        """Whether the current batch has left gradients for a later optimizer step."""
        if self.stepped:
            return False
        # A step that a gradient scaler has skipped leaves only the experts' loads.
        loads = expert_loads(*self._parts).values() if self._plan.pp == 1 else ()
        return self._pending or any(param.grad is not None for param in self._all) or any(map(torch.any, loads))

    @torch.no_grad()
    def prepare_save(self) -> None:
        """Makes accumulated gradients equal on the ranks that share them. This is a collective."""
        if self.accumulating:
            model = self._parts[0]
            # DDP clears this flag under `no_sync`. Averaging now does not change its later average.
            if isinstance(model, DistributedDataParallel) and not model.require_forward_param_sync:
                self._average(self._params)
            self.finish()
            for load in expert_loads(*self._parts).values():
                dist.all_reduce(load, group=self._group)
                load *= self._group.rank() == 0

    def loads(self) -> dict[str, torch.Tensor]:
        """Returns the experts' loads on the first data-parallel rank, to which `prepare_save` moves those of all."""
        return expert_loads(*map(inner, self._parts)) if self._group.rank() == 0 else {}

    def begin(self) -> None:
        """Marks the start of a backward pass."""
        if not self._pending:
            self._pending = True
            self._used = {index for index, param in enumerate(self._params) if param.grad is not None}

    def complete(self, param: nn.Parameter) -> bool:
        """Returns whether a parameter's gradient is final before `finish`."""
        if self._plan.dp == 1 or param not in self._index:
            return True
        return self._index[param] in self._used and param not in self._unsharded

    def scale(self, factor: float) -> None:
        """Multiplies all gradients by `factor`."""
        grads = {id(param): local(param.grad) for param in self._all if param.grad is not None}
        if factor != 1 and grads:
            with torch.no_grad():
                torch._foreach_mul_(list(grads.values()), factor)

    @torch.no_grad()
    def finish(self, signal: bool = False) -> bool:
        """Completes the gradients before clipping or the optimizer's step. This is a collective.

        Returns whether any rank has passed `signal`, which then needs no all-reduce of its own."""
        for unit in self._units:
            # A forward pass without a backward pass leaves gathered weights, which the step would make stale.
            unit.reshard()
        pending, self._pending = self._pending, False
        if not pending or (self._plan.dp == 1 and not self._plan.reproducible):
            return signal and pending
        self._average(self._unsharded)
        flags = [
            index in self._used or not param.requires_grad or (param.grad is not None and bool(local(param.grad).any()))
            for index, param in enumerate(self._params)
        ]
        rates = [float(group.get("lr") or 0) for group in self._optimizer.param_groups]
        signatures = [*_signature(self._calls), *_signature(rates)]
        state = torch.tensor([*signatures, signal, *flags], dtype=torch.float32, device=self._device)
        if self._plan.dp > 1:
            dist.all_reduce(state, dist.ReduceOp.MAX, group=self._group)
        self._compare_calls(state)
        self._calls, self._first_step = [], False
        if not is_dry_run() and state[2] != -state[3]:
            raise PlanError(
                f"the ranks have different learning rates, such as {rates} on this one. No step was taken. Give a "
                "scheduler the same value on all ranks, as in `scheduler.step(run.gather(loss).mean())`"
            )
        if not state[5:].all():
            for param, used in zip(self._params, state[5:].tolist(), strict=True):
                if not used:
                    param.grad = None
        return not is_dry_run() and bool(state[4])

    def _hook_parameters(self) -> None:
        for unit in self._units:
            slots = [
                (owner, key, self._index[param])
                for owner in unit.modules()
                for key, param in owner.named_parameters(recurse=False)
                if param in self._index and param not in self._unsharded
            ]
            unit.register_forward_pre_hook(partial(self._hook_gathered, slots))
        self._hooked: set[torch.Tensor] = set()
        for index, param in enumerate(self._params):
            self._hook(param, index)

    @torch.compiler.disable
    def _hook_gathered(self, slots: list[tuple[nn.Module, str, int]], *_: Any) -> None:
        """`fully_shard` creates the gathered parameters at a unit's first forward pass, and then keeps them."""
        while slots:
            owner, key, index = slots.pop()
            self._hook(owner.get_parameter(key), index)

    def _hook(self, param: torch.Tensor, index: int) -> None:
        if param in self._hooked or not (param.is_floating_point() or param.is_complex()):
            return
        self._hooked.add(param)
        self._weighting.rules.parameters[param] = index
        if self._plan.pp == 1:
            self._weighting.watch(param)
        # A frozen parameter may be unfrozen later, but takes hooks only while it is trainable.
        trainable = param.requires_grad
        param.requires_grad_(True).register_hook(partial(self._on_gradient, index))
        param.requires_grad_(trainable)

    def _on_gradient(self, index: int, gradient: torch.Tensor | None) -> None:
        model = self._parts[0]
        if gradient is None or (isinstance(model, DistributedDataParallel) and model.filling_unused):
            return
        self.begin()
        self._used.add(index)

    def _average(self, params: Iterable[nn.Parameter]) -> None:
        for param in params:
            if param.requires_grad:
                param.grad = torch.zeros_like(param) if param.grad is None else param.grad
                grad = local(param.grad)
                dist.all_reduce(grad, group=self._group)
                grad.div_(self._plan.dp)

    @torch.compiler.disable
    def _record_call(self, name: str, *_: Any) -> None:
        """Ranks that gather different layers of one size would mix their shards without an error."""
        if not torch.is_grad_enabled() or in_backward():
            return
        self._calls.append(name)
        # Layers of different sizes fail in the backend, whose error names no layer. The first step checks each one.
        if self._first_step or name == _END:
            state = torch.tensor(_signature(self._calls), dtype=torch.float32, device=self._device)
            dist.all_reduce(state, dist.ReduceOp.MAX, group=self._group)
            self._compare_calls(state)

    def _compare_calls(self, state: torch.Tensor) -> None:
        if state[0] == -state[1]:
            return
        calls: list[Any] = [None] * self._plan.dp
        dist.all_gather_object(calls, self._calls, group=self._group)
        names = next(names for names in zip_longest(*calls, fillvalue=_END) if len(set(names)) > 1)
        other = next(rank for rank, name in enumerate(names) if name != names[0])
        raise PlanError(
            f"zero={self._plan.zero} needs all ranks to run the same layers, but rank 0 ran {names[0]} where rank "
            f"{other} ran {names[other]}. No step was taken. Pass `layers=` to run.shard with only the layers that "
            "always run, or remove `zero`"
        )


def _signature(values: list[Any]) -> list[int]:
    """Returns a hash and its negative, so that one MAX gives both extremes."""
    signature = zlib.crc32(repr(values).encode()) % _MAX_SIGNATURE
    return [signature, -signature]
