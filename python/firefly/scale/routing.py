"""DeepSeek-V3's routing: group-limited selection, the sequence-wise balance loss, and the update of the bias."""

import math
from collections.abc import Iterable

import torch
from torch import nn
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.nn import functional

from .tree import in_backward, local

__all__ = [
    "adjust_bias",
    "check_groups",
    "count_choices",
    "counts_pass",
    "select_experts",
    "sequence_balance_loss",
    "set_repeating",
]


def check_groups(experts: int, top: int, groups: int, top_groups: int) -> None:
    """Rejects groups from which a token cannot choose `top` experts."""
    if groups < 1 or experts % groups:
        raise ValueError(f"cannot create MixtureOfExperts: groups={groups} must divide experts={experts}")
    if not 1 <= top_groups <= groups:
        raise ValueError(f"cannot create MixtureOfExperts: top_groups={top_groups} must be from 1 to groups={groups}")
    if not 1 <= top <= (available := top_groups * experts // groups):
        raise ValueError(
            f"cannot create MixtureOfExperts: top={top} must be from 1 to the {available} eligible experts"
        )


def select_experts(scores: torch.Tensor, top: int, groups: int, top_groups: int) -> torch.Tensor:
    """Returns each token's `top` best experts within its best groups. A group scores the sum of its two best."""
    if top_groups < groups:
        grouped = scores.unflatten(-1, (groups, -1))
        best = grouped.topk(min(2, grouped.shape[-1])).values.sum(-1).topk(top_groups).indices
        excluded = torch.ones_like(grouped[..., 0], dtype=torch.bool).scatter(-1, best, False)
        scores = grouped.masked_fill(excluded.unsqueeze(-1), -math.inf).flatten(-2)
    return scores.topk(top).indices


def sequence_balance_loss(scores: torch.Tensor, top: int, mask: torch.Tensor | None) -> torch.Tensor:
    """Returns equations 17 to 20 of the DeepSeek-V3 report, without the factor alpha. An even load gives 1.

    scores  the scores without the bias, in the shape (..., sequence, experts)

    Sequences are weighted by their tokens, so that this loss divides among ranks like a mean over tokens.
    """
    kept = torch.ones_like(scores[..., :1]) if mask is None else mask.bool().unsqueeze(-1).to(scores.dtype)
    lengths = kept.sum(-2)
    choices = (torch.zeros_like(scores).scatter(-1, scores.topk(top).indices, 1.0) * kept).sum(-2)
    fractions = choices * (scores.shape[-1] / top) / lengths.clamp(min=1)
    shares = (functional.normalize(scores, p=1, dim=-1) * kept).sum(-2)
    return (fractions * shares).sum() / lengths.sum().clamp(min=1)


def set_repeating(routers: Iterable[nn.Module], repeats: bool) -> None:
    """Tells routers whether the next passes only repeat a microbatch, as ranks do with `reproducible`."""
    for router in routers:
        vars(router)["_repeats"] = repeats


@torch.compiler.disable
def counts_pass(router: nn.Module) -> bool:
    """Returns whether the current forward pass adds to the load. An evaluation does not, and no token counts twice."""
    if vars(router).get("_repeats"):
        return False
    if in_backward():
        # Reentrant checkpointing runs its first pass without gradients, so its recomputation counts instead.
        return not vars(router).get("_counted", False)
    vars(router)["_counted"] = torch.is_grad_enabled()
    return torch.is_grad_enabled()


def count_choices(load: torch.Tensor, chosen: torch.Tensor, mask: torch.Tensor | None) -> None:
    """Adds the experts `chosen`, in the shape (..., top), to `load`. Tokens whose `mask` is zero are left out."""
    chosen = chosen.reshape(-1, chosen.shape[-1])
    # An index beyond the load stands for skipping the layer.
    counted = chosen < len(load)
    if mask is not None:
        counted = counted & mask.reshape(-1, 1).bool()
    load.index_add_(0, chosen.clamp(max=len(load) - 1).flatten(), counted.flatten().long())


@torch.no_grad()
def adjust_bias(bias: torch.Tensor, load: torch.Tensor, speed: float) -> None:
    """Raises the bias of the experts whose load is below the mean by `speed`, and lowers that of those above it."""
    # Integers keep the comparison exact for any number of tokens.
    signs = (load.sum() - load * len(load)).sign().to(bias.dtype)
    change = functional.pad(speed * signs, (0, bias.numel() - len(load))).view(bias.shape)
    if isinstance(bias, DTensor):
        change = distribute_tensor(change, bias.device_mesh, bias.placements, src_data_rank=None).to_local()
    local(bias).add_(change.to(local(bias).device))
