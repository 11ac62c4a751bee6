"""DTensor rules that torch lacks, or that fail on published models."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Partial, Placement, Replicate, Shard
from torch.distributed.tensor import _random as dtensor_random
from torch.distributed.tensor._dtensor_spec import DTensorSpec
from torch.distributed.tensor._op_schema import OpSchema, RuntimeSchemaInfo
from torch.distributed.tensor._ops._view_ops import register_op_strategy_map
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset
from torch.distributed.tensor.experimental import implicit_replication
from torch.utils._pytree import tree_leaves, tree_map_only

from .plan import PlanError

__all__ = ["complete_numbers", "enable", "from_shard", "sequence_placement"]

aten = torch.ops.aten

# torch's convolution assumes a sharded image, the result of its `gather` can be used only once, and its mean of a sharded
# loss ignores uneven label counts. It cannot index with a boolean mask.
_REPLICATED_OPS = (
    aten.convolution.default,
    aten.convolution_backward.default,
    aten.gather.default,
    aten.index.Tensor,
    aten.index_put.default,
    aten.nll_loss_forward.default,
    aten.nll_loss_backward.default,
    aten.nll_loss2d_forward.default,
    aten.nll_loss2d_backward.default,
)
_CPU_ATTENTION = (
    aten._scaled_dot_product_flash_attention_for_cpu.default,
    aten._scaled_dot_product_flash_attention_for_cpu_backward.default,
)

_permanent = ExitStack()


def sequence_placement(shape: Sequence[int], ranks: int) -> Placement:
    """Returns the placement of an activation between matrices: sharded by its second dimension if that is even."""
    return Shard(1) if len(shape) > 2 and shape[1] % ranks == 0 else Replicate()


def from_shard(shard: torch.Tensor, mesh: DeviceMesh, placement: Placement, shape: Sequence[int]) -> DTensor:
    """Returns the contiguous DTensor of `shape` with this rank's `shard`. Shards may differ in size."""
    strides = [1]
    for size in reversed(shape[1:]):
        strides.insert(0, strides[0] * size)
    return DTensor.from_local(shard.contiguous(), mesh, [placement], shape=torch.Size(shape), stride=tuple(strides))


def enable(mesh: DeviceMesh) -> None:
    """Installs the rules for the rest of the process, because `backward()` needs them too."""
    dispatcher: Any = DTensor._op_dispatcher
    if dispatcher._allow_implicit_replication:
        return
    # Tensor-parallel ranks have the same batch, and derive the same positions and masks from it.
    _permanent.enter_context(implicit_replication())
    # Without a rule, torch guesses one from a decomposition, which is wrong where sizes matter. `mse_loss` would divide
    # its gradient by the size of a shard. Such operations get replicated tensors.
    dispatcher.sharding_propagator.decomp_strategy._get_candidate_placements = _only_replicated
    dispatcher._custom_op_handlers.update(dict.fromkeys(_REPLICATED_OPS, _run_replicated))
    dispatcher._custom_op_handlers[aten.embedding.default] = _embedding
    dispatcher._custom_op_handlers[aten.mean.dim] = _mean
    for view in aten.view.default, aten._unsafe_view.default:
        # Gather a tensor if its new shape cannot stay sharded, as with fewer heads than ranks.
        register_op_strategy_map(view, torch.Tensor.view, RuntimeSchemaInfo(1))
    if mesh.device_type == "cpu":
        dtensor_random._rng_tracker = _CpuRandom()  # type: ignore[assignment]
        dispatcher._custom_op_handlers.update(dict.fromkeys(_CPU_ATTENTION, _cpu_attention))


def complete_numbers() -> None:
    """Makes `item()` a collective for a reduction of shards, such as a gradient's norm. torch returns one shard's value."""
    dispatcher: Any = DTensor._op_dispatcher
    dispatcher._custom_op_handlers[aten._local_scalar_dense.default] = _item


def _item(operation: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    (tensor,) = args
    try:
        for dim, placement in enumerate(tensor.placements):
            if not placement.is_replicate():
                # With this size, no other collective is taken for it on a rank that has not called `item()`.
                mark = torch.zeros(13, dtype=torch.uint8, device=tensor.device)
                dist.all_reduce(mark, dist.ReduceOp.MAX, tensor.device_mesh.get_group(dim))
    except dist.DistError as error:
        raise PlanError(
            "cannot read a number that was computed from sharded tensors, such as a gradient's norm, because other ranks "
            "did not. Call `item()` on all ranks, and print the result on one"
        ) from error
    return _gathered(tensor).item()


def _only_replicated(schema: OpSchema) -> list[tuple[Any, ...]]:
    given = tree_leaves([*schema.args_schema, *schema.kwargs_schema.values()])
    return [tuple(Replicate() if isinstance(each, DTensorSpec) else None for each in given)]


def _run_replicated(operation: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    mesh = next(each.device_mesh for each in tree_leaves((args, kwargs)) if isinstance(each, DTensor))
    args, kwargs = tree_map_only(DTensor, _gathered, (args, kwargs))
    placements = [Replicate()] * mesh.ndim
    return tree_map_only(
        torch.Tensor, lambda each: DTensor.from_local(each, mesh, placements), operation(*args, **kwargs)
    )


def _gathered(tensor: DTensor) -> torch.Tensor:
    if any(not placement.is_replicate() for placement in tensor.placements):
        tensor = cast(DTensor, tensor.detach()).redistribute(placements=[Replicate()] * tensor.device_mesh.ndim)
    return tensor._local_tensor


def _mean(operation: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Completes a mean over a sharded dimension at once. RMSNorm adds to it in place, which fails on a partial mean."""
    tensor, dims, *keepdim = args
    dtype = kwargs.get("dtype") or tensor.dtype
    total = aten.sum.dim_IntList(tensor.detach(), dims, *keepdim, dtype=torch.promote_types(dtype, torch.float32))
    if any(each.is_partial() for each in total.placements):
        total = total.redistribute(placements=[Replicate() if each.is_partial() else each for each in total.placements])
    return (total / (tensor.numel() // max(total.numel(), 1))).to(dtype)


def _embedding(operation: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Looks up the rows that this rank has, and sums the ranks' results."""
    weight, indices = args[:2]
    if not isinstance(weight, DTensor) or weight.placements != (Shard(0),):
        return _run_replicated(operation, args, kwargs)
    mesh, rows = weight.device_mesh, weight._local_tensor
    indices = _gathered(indices) if isinstance(indices, DTensor) else indices
    torch._assert_async(((indices >= 0) & (indices < len(weight))).all(), "embedding: an index is out of range")
    indices = indices - mesh.get_local_rank() * -(-len(weight) // mesh.size())
    mine = (indices >= 0) & (indices < len(rows))
    found = operation(rows if len(rows) else rows.new_zeros(1, rows.shape[1]), indices * mine)
    total = DTensor.from_local(found.masked_fill(~mine.unsqueeze(-1), 0), mesh, [Partial()])
    return total.redistribute(placements=[sequence_placement(found.shape, mesh.size())])


class _CpuRandom:
    """Random operations on the CPU. The ranks' generators stay in step, and each shard gets its own numbers."""

    distribute_region_enabled = True

    @contextmanager
    def _distribute_region(self, spec: Any, generator: torch.Generator | None = None) -> Iterator[None]:
        default = torch.default_generator
        word = int(torch.randint(1 << 62, (), generator=generator or default))
        after = default.get_state()
        _, offset = compute_local_shape_and_global_offset(spec.shape, spec.mesh, spec.placements)
        default.manual_seed(word ^ hash(tuple(offset)) & ((1 << 62) - 1))
        try:
            yield
        finally:
            default.set_state(after)


def _cpu_attention(operation: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Gives each rank some heads, or else some samples. torch shards attention only on accelerators."""
    query, key = args[:2] if operation is _CPU_ATTENTION[0] else args[1:3]
    mesh = next(each.device_mesh for each in tree_leaves((args, kwargs)) if isinstance(each, DTensor))
    # Grouped queries stay with their keys only if both divide evenly.
    dim = next((dim for dim in (1, 0) if query.shape[dim] % mesh.size() == key.shape[dim] % mesh.size() == 0), None)
    placement = Replicate() if dim is None else Shard(dim)

    def shard(tensor: torch.Tensor, placement: Placement = placement) -> torch.Tensor:
        full = (
            tensor.detach() if isinstance(tensor, DTensor) else DTensor.from_local(tensor.detach(), mesh, [Replicate()])
        )
        return full.redistribute(placements=[placement]).to_local()  # type: ignore[attr-defined]

    if (mask := kwargs.get("attn_mask")) is not None:
        # A mask may be the same for all samples or heads.
        mask_dim = -1 if dim is None else dim + mask.ndim - 4
        shared = mask_dim < 0 or mask.shape[mask_dim] == 1
        kwargs = kwargs | {"attn_mask": shard(mask, Replicate() if shared else Shard(mask_dim))}
    outputs = operation(*tree_map_only(torch.Tensor, shard, args), **kwargs)
    return tuple(DTensor.from_local(each, mesh, [placement]) for each in outputs)
