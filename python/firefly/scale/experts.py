"""A mixture of experts on any number of ranks, with the results of one process.

    layer = MixtureOfExperts(width=512, experts=64, top=4, expert=lambda: MLP(512, 1024))

Every token goes to the `top` experts with the highest router scores, and none is dropped. Load balancing uses no
auxiliary loss. Instead, `balance` adjusts a bias on the scores once per step: up for idle experts, down for the others.

An expert that remains overloaded is computed by several ranks. `placement` chooses them from the load alone. Only the
expert's home rank has its parameters and optimizer state. It sends the weights to the helper ranks in each pass, and
receives their gradients.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate
from torch.func import functional_call
from torch.nn import functional

from .fused_experts import fused_experts
from .overlap import all_to_all_single
from .plan import PlanError
from .routers import BIAS_NAMES, LOAD_NAME, balanced_routers, mark_routers, router_state
from .routing import adjust_bias, check_groups, count_choices, counts_pass, select_experts, sequence_balance_loss
from .tree import ScaledGradient

__all__ = [
    "MixtureOfExperts",
    "balance",
    "balanced_modules",
    "check_experts",
    "ddp_ignored",
    "divided_experts",
    "expert_groups",
    "expert_loads",
    "moe_layers",
    "placement",
    "set_balance_speed",
    "shard_experts",
    "without_experts",
]


def placement(load: Sequence[float], ranks: int, room: int) -> tuple[tuple[int, ...], ...]:
    """Returns the ranks that compute each expert: its home rank, then its helpers.

    load  the number of tokens of each expert
    room  the maximum number of other ranks' experts that a rank helps with
    """
    places = [[expert * ranks // len(load)] for expert in range(len(load))]
    left = [room] * ranks
    while True:
        busy = [0.0] * ranks
        for expert, at in enumerate(places):
            for rank in at:
                busy[rank] += load[expert] / len(at)
        # The least busy rank helps the busiest rank with its most loaded expert.
        busiest = max(range(ranks), key=lambda rank: (busy[rank], -rank))
        expert = max(
            (expert for expert, at in enumerate(places) if busiest in at),
            key=lambda expert: (load[expert] / len(places[expert]), -expert),
        )
        free = [rank for rank in range(ranks) if left[rank] and rank not in places[expert]]
        helper = min(free, key=lambda rank: (busy[rank], rank), default=busiest)
        if helper == busiest or busy[helper] + load[expert] / (len(places[expert]) + 1) >= busy[busiest]:
            return tuple(map(tuple, places))
        places[expert].append(helper)
        left[helper] -= 1


class MixtureOfExperts(nn.Module):
    """Maps `[..., width]` tensors to the same shape: the weighted sum of each token's expert outputs."""

    bias: torch.Tensor
    load: torch.Tensor

    def __init__(
        self,
        width: int,
        experts: int,
        top: int,
        expert: Callable[[], nn.Module],
        *,
        room: int = 0,
        speed: float = 1e-3,
        groups: int = 1,
        top_groups: int = 1,
    ) -> None:
        """Creates the router and the experts.

        expert      creates one expert; all must have the same structure
        room        the maximum number of other ranks' experts that a rank helps with
        speed       the change of the bias per step, relative to scores between 0 and 1
        groups      for group-limited routing: the number of groups of consecutive experts
        top_groups  the number of groups from which a token chooses its experts
        """
        super().__init__()
        check_groups(experts, top, groups, top_groups)
        self.groups, self.top_groups = groups, top_groups
        self.top, self.room, self.speed = top, room, speed
        # The tensor-parallel ranks. They have the same tokens, and each has its own copy of the experts.
        self.tp_mesh: DeviceMesh | None = None
        self.router = nn.Linear(width, experts, bias=False)
        self.experts = _Experts({str(at): expert() for at in range(experts)})
        self.register_buffer("bias", torch.zeros(experts))
        # Tokens since the last `balance`.
        self.register_buffer("load", torch.zeros(experts, dtype=torch.long), persistent=False)

    def reset_parameters(self) -> None:
        self.bias.zero_()
        self.load.zero_()

    def _apply(self, change: Callable[[torch.Tensor], torch.Tensor], recurse: bool = True) -> "MixtureOfExperts":
        """Keeps the bias in f32 under `to()`. In bf16, steps of 0.001 could not raise it beyond 0.25."""
        before = self.bias
        super()._apply(change, recurse)
        if self.bias.dtype != before.dtype:
            self.bias = before.to(self.bias.device)
        return self

    def shard(self, group: dist.ProcessGroup) -> None:
        """Keeps only this rank's experts. Their gradients become the mean over the group, like those of other
        parameters after an all-reduce."""
        count = len(self.bias)
        if group.size() > count:
            raise PlanError(f"ep={group.size()} does not fit a layer with {count} experts")
        self.experts.group = group
        self.place(placement([0] * count, group.size(), 0))
        for expert, (home, *_) in enumerate(self.experts.places):
            if home != group.rank():
                del self.experts[str(expert)]

    def place(self, places: Sequence[Sequence[int]]) -> None:
        """Assigns the experts to the ranks in `places`, from the next pass. All ranks must pass the same value."""
        self.experts.place(places)

    def forward(self, inputs: torch.Tensor, mask: torch.Tensor | None = None, *, balance_loss: bool = False) -> Any:
        """Returns the output, or with `balance_loss` the output and the sequence-wise balance loss.

        mask          zero for padding, which counts neither for the bias nor for the loss. Its shape is that of
                      `inputs` without the last dimension
        balance_loss  the loss is 1 for an even load. Add a small multiple, such as 1e-4, to the model's loss
        """
        whole, mask = (each.full_tensor() if isinstance(each, DTensor) else each for each in (inputs, mask))
        if mask is not None and mask.shape != inputs.shape[:-1]:
            raise ValueError(
                f"MixtureOfExperts needs a mask of the shape {list(inputs.shape[:-1])}, one value per token, not "
                f"{list(mask.shape)}"
            )
        results = self._mix(whole, mask, balance_loss)
        if self.tp_mesh is not None:
            results = [DTensor.from_local(each, self.tp_mesh, [Replicate()]) for each in results]
        return tuple(results) if balance_loss else results[0]

    def _mix(self, inputs: Any, mask: torch.Tensor | None, balance_loss: bool) -> list[torch.Tensor]:
        tokens = inputs.flatten(0, -2)
        # Many scores tie in bf16, so a change in a token's last bit would select another expert.
        with torch.autocast(tokens.device.type, enabled=False):
            scores = functional.linear(tokens.float(), self.router.weight.float()).sigmoid()
        chosen = select_experts(scores.detach() + self.bias, self.top, self.groups, self.top_groups)
        losses = [sequence_balance_loss(scores.view(*inputs.shape[:-1], -1), self.top, mask)] if balance_loss else []
        weights = scores.gather(1, chosen)
        weights = (weights / weights.sum(-1, keepdim=True)).to(inputs.dtype)
        if self.training and counts_pass(self):
            count_choices(self.load, chosen, mask)
        outputs = self.experts(tokens.repeat_interleave(self.top, 0), chosen.flatten())
        output = (outputs.view(-1, self.top, outputs.shape[-1]) * weights.unsqueeze(-1)).sum(1)
        return [output.view(inputs.shape), *losses]


class _Experts(nn.ModuleDict):
    """This rank's experts by index. They process the tokens of all ranks."""

    def __init__(self, experts: dict[str, nn.Module]) -> None:
        super().__init__(experts)
        # The ranks that divide the experts, and the ranks that have the same experts.
        self.group: dist.ProcessGroup | None = None
        self.replicas: dist.ProcessGroup | None = None
        self.place([[0]] * len(experts))

    def place(self, places: Sequence[Sequence[int]]) -> None:
        ranks = self.group.size() if self.group else 1
        self.places = places
        # Each rank's experts, in order.
        self.slots = [[expert for expert, at in enumerate(places) if rank in at] for rank in range(ranks)]
        flat = [(rank, expert) for rank, slots in enumerate(self.slots) for expert in slots]
        most = max(map(len, places))
        self._choices = torch.tensor(
            [[flat.index((at[turn % len(at)], expert)) for turn in range(most)] for expert, at in enumerate(places)],
            device="cpu",
        )
        self._copies = torch.tensor([len(at) for at in places], device="cpu")

    def forward(self, tokens: torch.Tensor, experts: torch.Tensor) -> torch.Tensor:
        """Applies expert `experts[i]` to `tokens[i]`."""
        slots = self._slots_for(experts)
        order = slots.argsort(stable=True)
        counts = slots.bincount(minlength=sum(map(len, self.slots)))
        tokens = tokens[order]
        if self.group is None:
            outputs = self._compute(tokens, counts.tolist(), {})
        else:
            outputs = self._exchange(tokens, counts, self.group)
        return outputs[order.argsort()]

    def _slots_for(self, experts: torch.Tensor) -> torch.Tensor:
        """Returns the slot of each token. An expert's ranks are used round-robin."""
        if self._choices.device != experts.device:
            self._choices, self._copies = self._choices.to(experts.device), self._copies.to(experts.device)
        if self._choices.shape[1] == 1:
            return self._choices[experts, 0]
        turns = torch.empty_like(experts)
        order = experts.argsort(stable=True)
        counts = experts.bincount(minlength=len(self._copies))
        turns[order] = torch.arange(len(experts), device=experts.device) - (counts.cumsum(0) - counts)[experts[order]]
        return self._choices[experts, turns % self._copies[experts]]

    def _exchange(self, tokens: torch.Tensor, counts: torch.Tensor, group: dist.ProcessGroup) -> torch.Tensor:
        """Sends tokens, sorted by slot, to their ranks and returns the experts' outputs."""
        borrowed, together = self._share_weights(group)
        sizes, mine = [len(slots) for slots in self.slots], len(self.slots[group.rank()])
        theirs = counts.new_empty(mine * group.size())
        dist.all_to_all_single(theirs, counts, [mine] * group.size(), sizes, group=group)
        sent = [int(each.sum()) for each in counts.split(sizes)]
        arrived = theirs.view(-1, mine)
        received = all_to_all_single(tokens, arrived.sum(1).tolist(), sent, group)
        # Tokens arrive sorted by rank, and are computed sorted by expert.
        order = (
            torch.arange(mine, device=counts.device).repeat(group.size()).repeat_interleave(theirs).argsort(stable=True)
        )
        outputs = self._compute(received[order], arrived.sum(0).tolist(), borrowed)
        if together is not None:
            # A rank that helps no other must still join the exchange of gradients.
            outputs = outputs + together[:0].sum()
        return all_to_all_single(outputs[order.argsort()], sent, arrived.sum(1).tolist(), group)

    def _compute(
        self, tokens: torch.Tensor, counts: list[int], borrowed: dict[int, dict[str, torch.Tensor]]
    ) -> torch.Tensor:
        """Runs every expert, even without tokens, so that its gradients are zero instead of None."""
        ranks, rank = (self.group.size(), self.group.rank()) if self.group else (1, 0)
        outputs = []
        for expert, part in zip(self.slots[rank], ScaledGradient.apply(tokens, ranks).split(counts), strict=True):
            if expert in borrowed:
                outputs.append(functional_call(next(iter(self.values())), borrowed[expert], (part,)))
            else:
                outputs.append(self[str(expert)](part))
        return ScaledGradient.apply(torch.cat(outputs), 1 / ranks)

    def _share_weights(
        self, group: dist.ProcessGroup
    ) -> tuple[dict[int, dict[str, torch.Tensor]], torch.Tensor | None]:
        """Returns the weights of the experts that this rank helps with, and the flat receive buffer. Autograd sends
        their gradients back."""
        if all(len(at) == 1 for at in self.places):
            return {}, None
        rank, like = group.rank(), dict(next(iter(self.values())).named_parameters())
        lengths = [param.numel() for param in like.values()]
        given = [[e for e in slots if self.places[e][0] == rank != to] for to, slots in enumerate(self.slots)]
        taken = [[e for e in self.slots[rank] if self.places[e][0] == home != rank] for home in range(group.size())]
        weights = [param.flatten() for experts in given for e in experts for param in self[str(e)].parameters()]
        # The exchange must be in the graph even on a rank that sends nothing.
        together = all_to_all_single(
            torch.cat([next(iter(like.values())).flatten()[:0], *weights]),
            [sum(lengths) * len(experts) for experts in taken],
            [sum(lengths) * len(experts) for experts in given],
            group,
        )
        borrowed, first = {}, 0
        for expert in (expert for experts in taken for expert in experts):
            pieces = together[first : first + sum(lengths)].split(lengths)
            borrowed[expert] = {name: piece.view_as(like[name]) for name, piece in zip(like, pieces, strict=True)}
            first += sum(lengths)
        return borrowed, together


def check_experts(model: nn.Module, ranks: int) -> None:
    """Rejects a model whose experts `ranks` ranks cannot divide."""
    if not expert_groups(model):
        raise PlanError(
            f"ep={ranks} does not fit {type(model).__name__}: it has no MixtureOfExperts, and no module with stacked "
            "expert weights"
        )
    for experts in fused_experts(model):
        if experts.num_experts % ranks:
            raise PlanError(f"ep={ranks} does not divide the {experts.num_experts} experts of {type(experts).__name__}")


def shard_experts(model: nn.Module, mesh: DeviceMesh) -> None:
    """Keeps only this rank's experts in each `MixtureOfExperts`. `mesh` has the dimensions `replicas` and `ep`."""
    for layer in moe_layers(model):
        layer.shard(mesh["ep"].get_group())
    for experts in expert_groups(model):
        experts.replicas = mesh["replicas"].get_group()


@contextmanager
def without_experts(unit: nn.Module, mesh: DeviceMesh) -> Iterator[nn.Module]:
    """Hides the expert layers of a unit, which tensor parallelism must leave unchanged."""
    places = []
    for name, layer in list(unit.named_modules()):
        if isinstance(layer, MixtureOfExperts):
            layer.tp_mesh = mesh
            owner, _, key = name.rpartition(".")
            places.append((unit.get_submodule(owner), key, layer))
    if unit in moe_layers(unit):
        yield nn.Identity()
        return
    for parent, key, _ in places:
        parent._modules[key] = nn.Identity()
    yield unit
    for parent, key, layer in places:
        parent._modules[key] = layer


def ddp_ignored(model: nn.Module) -> list[str]:
    """Returns the names of the tensors that differ between ranks, which DDP must not synchronise."""
    divided = {param for experts in divided_experts(model) for param in experts.parameters()}
    return [*expert_loads(model), *(name for name, param in model.named_parameters() if param in divided)]


def expert_loads(*modules: nn.Module) -> dict[str, torch.Tensor]:
    """Returns the buffers in which this rank has counted the experts' tokens since the last step, by name."""
    own = {layer.load for layer in moe_layers(*modules)}
    buffers = (each for module in modules for each in module.named_buffers())
    return {name: buffer for name, buffer in buffers if buffer in own or name.rpartition(".")[2] == LOAD_NAME}


def moe_layers(*modules: nn.Module) -> list["MixtureOfExperts"]:
    return [layer for module in modules for layer in module.modules() if isinstance(layer, MixtureOfExperts)]


def expert_groups(*modules: nn.Module) -> list[Any]:
    """Returns the modules that hold the experts of one layer each."""
    return [layer.experts for layer in moe_layers(*modules)] + fused_experts(*modules)


def divided_experts(*modules: nn.Module) -> list[Any]:
    """Returns the expert groups that `ep` divides. Their `replicas` are the ranks with the same experts."""
    return [experts for experts in expert_groups(*modules) if getattr(experts, "replicas", None) is not None]


def set_balance_speed(model: nn.Module, speed: float | None) -> None:
    """Implements `balance=` of `Run.shard`."""
    if speed is None:
        return
    if isinstance(speed, bool) or not isinstance(speed, int | float) or not 0 <= speed < math.inf:
        raise PlanError(f"balance must be the change of the routing bias per step, such as 0.001, not {speed!r}")
    layers = moe_layers(model)
    for layer in layers:
        layer.speed = speed
    if speed and not mark_routers(model, speed) and not layers:
        raise PlanError(
            f"balance does not fit {type(model).__name__}: it has no MixtureOfExperts, and no routing bias named "
            f"{' or '.join(BIAS_NAMES)}. Remove `balance`, and use the model's auxiliary loss if it has one"
        )


def balanced_modules(*modules: nn.Module) -> list[nn.Module]:
    """Returns the modules whose bias `balance` adjusts."""
    return [*moe_layers(*modules), *balanced_routers(*modules)]


def balance(modules: Iterable[nn.Module], group: dist.ProcessGroup | None = None) -> None:
    """Raises the bias of underused experts and assigns helpers to the busiest ranks. Call it once per step.

    group  the data-parallel ranks
    """
    modules = list(modules)
    layers = moe_layers(*modules)
    states = [(layer.bias, layer.load, layer.speed) for layer in layers]
    states += map(router_state, balanced_routers(*modules))
    if not states:
        return
    loads = torch.cat([load for _, load, _ in states])
    if group is not None:
        dist.all_reduce(loads, group=group)
    totals = loads.split([len(load) for _, load, _ in states])
    for (bias, load, speed), total in zip(states, totals, strict=True):
        adjust_bias(bias, total, speed)
        load.zero_()
    for layer, total in zip(layers, totals, strict=False):
        if layer.room and layer.experts.group is not None:
            layer.place(placement(total.tolist(), layer.experts.group.size(), layer.room))
