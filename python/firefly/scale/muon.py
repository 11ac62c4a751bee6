"""Muon for sharded parameters.

    run.shard(model, lambda params: Muon(params, lr=0.02, others=lambda rest: AdamW(rest, lr=3e-4)))

Muon orthogonalises each matrix's update, which needs the full matrix. Each rank gathers some of the sharded matrices,
computes their updates and sends the shards back. The data is sent as bfloat16, to which torch rounds it anyway. The
updates are therefore bitwise identical to those of one process.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
from torch.optim._muon import _adjust_lr, _zeropower_via_newtonschulz

from .tree import local

__all__ = ["Muon", "owners"]


class Muon(torch.optim.Muon):
    """torch's Muon, extended to DTensors and to a second optimizer for the other parameters."""

    def __init__(
        self,
        params: Iterable[nn.Parameter],
        lr: float = 1e-3,
        *,
        others: Callable[[list[nn.Parameter]], torch.optim.Optimizer] | None = None,
        matrix: Callable[[nn.Parameter], bool] = lambda param: param.ndim == 2,
        **options: Any,
    ) -> None:
        """Creates the optimizer.

        others   creates the optimizer for all other parameters
        matrix   selects Muon's parameters. Embeddings and the output matrix train better with `others`
        options  arguments of torch.optim.Muon
        """
        params = list(params)
        rest = [param for param in params if not matrix(param)]
        if rest and others is None:
            raise ValueError(
                f"Muon updates only matrices, but {len(rest)} parameters are not; pass their optimizer as `others`"
            )
        super().__init__([param for param in params if matrix(param)], lr, **options)
        self._others = others(rest) if rest and others else None
        if self._others is not None:
            # One optimizer for schedulers and checkpoints.
            self.param_groups += self._others.param_groups

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # type: ignore[override]
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            if "ns_steps" not in group:
                continue
            params: list[torch.Tensor] = []
            grads: list[torch.Tensor] = []
            buffers: list[torch.Tensor] = []
            self._init_group(group, params, grads, buffers)
            steps = []
            for param, grad, buffer in zip(params, grads, buffers, strict=True):
                if isinstance(param, DTensor) and isinstance(grad, DTensor):
                    grad = grad.redistribute(placements=param.placements)
                grad, momentum = local(grad), local(buffer)
                momentum.lerp_(grad, 1 - group["momentum"])
                steps.append(grad.lerp(momentum, group["momentum"]) if group["nesterov"] else momentum)

            def orthogonal(matrix: torch.Tensor, group: dict[str, Any] = group) -> torch.Tensor:
                return _zeropower_via_newtonschulz(matrix, group["ns_coefficients"], group["ns_steps"], group["eps"])

            for param, step in zip(params, _apply_to_full(params, steps, orthogonal), strict=True):
                local(param).mul_(1 - group["lr"] * group["weight_decay"])
                local(param).add_(step, alpha=-_adjust_lr(float(group["lr"]), group["adjust_lr_fn"], param.shape))
        if self._others is not None:
            # `load_state_dict` replaces these objects.
            self._others.param_groups = [group for group in self.param_groups if "ns_steps" not in group]
            self._others.state = self.state
            self._others.step()
        return loss


def owners(shapes: Sequence[torch.Size], ranks: int) -> list[int]:
    """Assigns each matrix to a rank, balancing the work."""
    busy, found = [0] * ranks, [0] * len(shapes)
    work = [min(shape) * shape.numel() for shape in shapes]
    for at in sorted(range(len(shapes)), key=lambda at: -work[at]):
        found[at] = busy.index(min(busy))
        busy[found[at]] += work[at]
    return found


def _apply_to_full(
    params: list[torch.Tensor], steps: list[torch.Tensor], function: Callable[[torch.Tensor], torch.Tensor]
) -> list[torch.Tensor]:
    """Applies `function` to each full update, and returns this rank's shards. Updates are sharded like their
    parameters."""
    results: list[Any] = [None] * len(params)
    sharded: dict[tuple[dist.ProcessGroup, int], list[int]] = {}
    for at, (param, step) in enumerate(zip(params, steps, strict=True)):
        if not isinstance(param, DTensor):
            results[at] = function(step)
            continue
        mesh, places = param.device_mesh, param.placements
        dims = [(dim, place) for dim, place in enumerate(places) if not isinstance(place, Replicate)]
        if len(dims) == 1 and type(dims[0][1]) is Shard:
            sharded.setdefault((mesh.get_group(dims[0][0]), dims[0][1].dim), []).append(at)
        else:
            # Sharded twice, as with `tp` and `zero`: every rank computes the full update.
            step = DTensor.from_local(step, mesh, places, run_check=False, shape=param.shape, stride=param.stride())
            results[at] = distribute_tensor(function(step.full_tensor()), mesh, places, src_data_rank=None).to_local()
    for (group, dim), several in sharded.items():
        shapes = [params[at].shape for at in several]
        for at, result in zip(
            several, _apply_distributed([steps[at] for at in several], shapes, group, dim, function), strict=True
        ):
            results[at] = result
    return results


def _apply_distributed(
    pieces: list[torch.Tensor],
    full_shapes: list[torch.Size],
    group: dist.ProcessGroup,
    dim: int,
    function: Callable[[torch.Tensor], torch.Tensor],
) -> list[torch.Tensor]:
    """Applies `function` to matrices that are sharded along `dim`, and returns this rank's shards of the results."""
    ranks, rank, device = group.size(), group.rank(), pieces[0].device
    owned: list[list[int]] = [[] for _ in range(ranks)]
    for at, owner in enumerate(owners(full_shapes, ranks)):
        owned[owner].append(at)

    def shapes(places: list[int], of: int) -> list[list[int]]:
        """Returns the shapes of rank `of`'s shards."""
        found = [list(full_shapes[at]) for at in places]
        for shape in found:
            each = -(-shape[dim] // ranks)
            shape[dim] = max(0, min(each, shape[dim] - each * of))
        return found

    mine = owned[rank]
    outgoing = [[pieces[at].bfloat16() for at in places] for places in owned]
    arrived = _exchange(outgoing, [shapes(mine, of) for of in range(ranks)], group, device)
    back: list[list[torch.Tensor]] = [[] for _ in range(ranks)]
    for parts in zip(*arrived, strict=True):
        whole = function(torch.cat(parts, dim))
        for of, piece in enumerate(whole.split([part.shape[dim] for part in parts], dim)):
            back[of].append(piece)
    results: list[Any] = [None] * len(pieces)
    for places, own in zip(
        owned, _exchange(back, [shapes(places, rank) for places in owned], group, device), strict=True
    ):
        for at, piece in zip(places, own, strict=True):
            results[at] = piece
    return results


def _exchange(
    tensors: list[list[torch.Tensor]], shapes: list[list[list[int]]], group: dist.ProcessGroup, device: torch.device
) -> list[list[torch.Tensor]]:
    """Sends `tensors[r]` to rank r, and returns what each rank sent, which is of the given shapes."""
    # A rank may have nothing to send.
    empty = torch.empty(0, dtype=torch.bfloat16, device=device)
    sent = torch.cat([empty, *(tensor.flatten() for several in tensors for tensor in several)])
    lengths = [[torch.Size(shape).numel() for shape in several] for several in shapes]
    received = sent.new_empty(sum(map(sum, lengths)))
    dist.all_to_all_single(
        received,
        sent,
        [*map(sum, lengths)],
        [sum(each.numel() for each in several) for several in tensors],
        group=group,
    )
    parts = received.split([*map(sum, lengths)])
    return [
        [piece.view(shape) for piece, shape in zip(part.split(length), several, strict=True)] if length else []
        for part, length, several in zip(parts, lengths, shapes, strict=True)
    ]
