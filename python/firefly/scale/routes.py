"""What passes between pipeline stages: the routes of activations, and borrowed parameters.

A stage borrows a parameter of another stage that it turns out to need, as multi-token prediction needs the embedding.
It receives the value before each step, and returns the gradient after it. Only the home stage has optimizer state.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, distribute_tensor

from .experts import expert_groups
from .plan import PlanError
from .replay import Call, Route
from .stages import layout, runner
from .tree import local
from .world import gather, is_dry_run, restored_generators

__all__ = ["Router"]


class Router:
    """Finds the routes of one pipeline, and moves its borrowed tensors. All methods are collectives."""

    def __init__(
        self,
        parts: Sequence[nn.Module],
        ranks: Sequence[int],
        group: dist.ProcessGroup,
        replicas: dist.ProcessGroup | None,
        device: torch.device,
    ) -> None:
        """Takes this rank's stages, and the rank of each stage in `group`."""
        self.parts = {runner(part).number: part for part in parts}
        self.models = self.parts
        """The stages that make the trial runs. A dry run has no other ranks, and puts all stages here."""
        self._ranks, self._group, self._device = ranks, group, device
        self._replicas = replicas if replicas is not None and replicas.size() > 1 else None
        self._layout, self._model = layout(parts[0]), runner(parts[0]).model
        # The shape and dtype of each borrowed tensor, by borrowing stage and name.
        self._loans: dict[tuple[int, str], tuple[torch.Size, torch.dtype]] = {}
        # The loans that all replicas know. One replica may evaluate without the others.
        self._agreed: set[tuple[int, str]] = set()

    def find(self, call: Call, together: bool) -> list[Route]:
        """Returns the route of each stage for microbatches like `call`.

        together  whether the other replicas make this call too"""
        routes: list[Route] = []
        for stage in range(len(self._ranks)):
            routes.append(self._trial(stage, routes[-1] if routes else Route(), call))
        wanted = {(stage, name) for stage, route in enumerate(routes) for name in route.used if isinstance(name, str)}
        if together and self._replicas is not None:
            wanted = set().union(*gather(wanted, self._replicas))
        if (new := sorted(wanted.difference(self._agreed if together else self._loans))) and not is_dry_run():
            self._borrow(new, routes)
            self._agreed.update(new if together or self._replicas is None else ())
            # The real values may have another dtype, or lead to other calls.
            return self.find(call, together)
        later: list[int] = []
        for stage, route in reversed(list(enumerate(routes))):
            needed = {*later, *(slot for slot in route.used if isinstance(slot, int))}
            earlier = len(routes[stage - 1].slots) if stage else 0
            route.sent, route.received = later, sorted(slot for slot in needed if slot < earlier)
            later = route.received
        return routes

    def _trial(self, stage: int, earlier: Route, call: Call) -> Route:
        """Returns the result of a stage's trial run, or raises its error, on all ranks of the pipeline."""
        result: list[Any] = [None]
        try:
            if (part := self.models.get(stage)) is not None:
                with restored_generators(self._device):
                    result = [runner(part).trial(earlier, call)]
                for module in part.modules():
                    if isinstance(module, FSDPModule):
                        module.reshard()
        except Exception as error:
            result = [str(error) if isinstance(error, PlanError) else f"pipeline stage {stage} failed: {error!r}"]
            raise
        finally:
            if not is_dry_run():
                dist.broadcast_object_list(result, group=self._group, group_src=self._ranks[stage])
        if not isinstance(result[0], Route):
            raise PlanError(result[0])
        return result[0]

    def _borrow(self, loans: list[tuple[int, str]], routes: list[Route]) -> None:
        mine = {}
        for stage, name in loans:
            home = self._layout.homes[name][0]
            shared = sum(each == (home, name) for each in self._layout.homes.values()) > 1
            if not shared and any(name.startswith(f"{layer}.") for layer in self._layout.layers):
                raise PlanError(
                    f"pp cannot split {self._model}: stage {stage} needs {name}, which is in a layer of stage {home}. "
                    "Call each layer once and in order, and use its parameters only inside it, or use a plan without pp"
                )
            if home in self.parts:
                tensor = self._tensor(name)
                experts = any(
                    tensor is each for group in expert_groups(self.parts[home]) for each in group.parameters()
                )
                movable = not experts and name not in routes[home].written
                mine[name] = (tensor.shape, tensor.dtype) if movable else None
        found = {name: each for some in gather(mine, self._group) for name, each in some.items()}
        for stage, name in loans:
            if found.get(name) is None:
                raise PlanError(
                    f"pp cannot split {self._model}: stage {stage} needs {name}, which belongs to stage "
                    f"{self._layout.homes[name][0]}. Experts and running statistics cannot be shared. In `__init__`, "
                    "assign the modules in the order in which `forward` calls them, or use a plan without pp"
                )
        self._loans |= {(stage, name): found[name] for stage, name in loans}
        self.lend()

    def _tensor(self, name: str) -> torch.Tensor:
        owner, _, key = name.rpartition(".")
        return getattr(self.parts[self._layout.homes[name][0]].get_submodule(owner), key)

    def _move(self, loan: tuple[int, str], source: int, target: int, value: torch.Tensor | None) -> torch.Tensor | None:
        """Sends `value` from the stage `source`, and returns it if this rank has the stage `target`."""
        if value is None:
            shape, dtype = self._loans[loan]
            value = torch.empty(shape, dtype=dtype, device=self._device)
            dist.recv(value, group=self._group, group_src=self._ranks[source])
        elif target not in self.parts:
            dist.send(value.contiguous(), group=self._group, group_dst=self._ranks[target])
            return None
        return value

    def _mine(self, loans: Iterable[tuple[int, str]]) -> Iterator[tuple[int, int, str]]:
        """Yields the home stage, the borrowing stage and the name of each loan that involves this rank."""
        for stage, name in sorted(loans):
            if {home := self._layout.homes[name][0], stage} & self.parts.keys():
                yield home, stage, name

    @torch.no_grad()
    def lend(self) -> None:
        """Gives the borrowing stages the current values."""
        for home, stage, name in self._mine(self._loans):
            value = _whole(self._tensor(name)).detach() if home in self.parts else None
            if (value := self._move((stage, name), home, stage, value)) is not None:
                run = runner(self.parts[stage])
                run.borrowed[name] = run.distributed(value).requires_grad_(value.is_floating_point())
                run.substitute()

    @torch.no_grad()
    def share_statistics(self, places: Sequence[tuple[int, str]]) -> None:
        """Gives all stages the last stage's buffers at `Route.statistics`. Only it runs `forward` to the end."""
        if places and not is_dry_run():
            outers = [runner(part).outer for part in self.parts.values()]
            values = [local(outers[-1][at].get_buffer(key)).cpu() for at, key in places]
            dist.broadcast_object_list(values, group=self._group, group_src=self._ranks[-1])
            for outer in outers:
                for (at, key), value in zip(places, values, strict=True):
                    local(outer[at].get_buffer(key)).resize_as_(value).copy_(value)

    @torch.no_grad()
    def return_gradients(self) -> None:
        """Adds the gradients of borrowed parameters to those at home, which are already averaged over the replicas."""
        for home, stage, name in self._mine(self._agreed):
            grad = None
            if stage in self.parts:
                borrowed = runner(self.parts[stage]).borrowed[name]
                grad = _whole(torch.zeros_like(borrowed) if borrowed.grad is None else borrowed.grad)
                borrowed.grad = None
                if self._replicas is not None and grad.is_floating_point():
                    dist.all_reduce(grad := grad.contiguous(), group=self._replicas)
                    grad /= self._replicas.size()
            grad = self._move((stage, name), stage, home, grad)
            if grad is not None and (param := self._tensor(name)).requires_grad:
                if param.grad is None and not grad.any():
                    continue
                if isinstance(param, DTensor):
                    grad = distribute_tensor(grad, param.device_mesh, param.placements, src_data_rank=None)
                param.grad = grad if param.grad is None else param.grad.add_(grad)


def _whole(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.full_tensor() + 0 if isinstance(tensor, DTensor) else tensor
