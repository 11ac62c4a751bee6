"""The sharding of a module under a plan, with torch's own parts: DTensors, DDP and `fully_shard`."""

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed._composable.replicate_with_fsdp import replicate
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor

from firefly._torch_versions import since

from .copies import Replicated, refuse_copy
from .ddp import DistributedDataParallel, inner
from .experts import check_experts, ddp_ignored, divided_experts, shard_experts, without_experts
from .fp8 import Float8
from .fused_experts import Dispatcher, fused_experts
from .initial import Initialiser
from .layers import find_layers
from .methods import route_methods, wrap_method
from .plan import Plan, PlanError
from .routers import observe_routers
from .tensor import explain_errors, full_tensors, parallelize, place_gradients, replicate_inputs
from .tensor_ops import complete_numbers
from .tensor_plan import parameter_dims
from .transforms import autocast_forward, check_recompute, disable_cache, fsdp_policies, keep_master_weights, recompute
from .tree import Flat
from .unused import reduce_unused_parameters

__all__ = ["Sharder", "unsharded_parameters"]


class Sharder:
    """Shards one model, or its pipeline stages. It is created from the full model, so that all stages agree."""

    dispatcher = Dispatcher

    def __init__(
        self,
        model: nn.Module,
        plan: Plan,
        mesh: DeviceMesh,
        experts: DeviceMesh | None,
        device: torch.device,
        layers: Sequence[str] | None,
        methods: Sequence[str],
    ) -> None:
        self.plan, self._mesh, self._experts, self._methods, self._device = plan, mesh, experts, methods, device
        self._tensor_mesh = mesh[plan.tensor_dim] if plan.tensor_ranks > 1 else None
        self._zero = plan.zero > 0 and (plan.dp > 1 or plan.offload)
        self._layers = find_layers(model, layers)
        self._dims = parameter_dims(model, plan.tp) if plan.tp > 1 else {}
        if plan.ep > 1:
            check_experts(model, plan.ep)
        if plan.recompute:
            check_recompute(model, self._layers)
        self.initialiser = Initialiser(model, plan.seed, device)
        self._fp8 = Float8(model, self._layers, device) if plan.precision == "fp8" else None

    def shard(self, module: nn.Module) -> nn.Module:
        """Returns `module` with only this rank's shards. Weights on the meta device are created on the way."""
        plan, tensor_mesh = self.plan, self._tensor_mesh
        complete_numbers()
        if self._experts is not None:
            shard_experts(module, self._experts)
        if plan.pp == 1 and (self._zero or tensor_mesh is not None or plan.precision != "auto"):
            route_methods(module, self._methods)
        if plan.precision != "auto":
            autocast_forward(module, self._device, widen_output=plan.pp == 1)
        # Older versions of torch cannot concatenate a shard of a sequence to the empty cache.
        if plan.recompute or (plan.cp > 1 and not since(16)):
            disable_cache(module)
        modules = dict(module.named_modules())
        # Other stages' layers and other ranks' experts have no parameters here.
        units = [name for name in self._layers if name in modules and list(modules[name].parameters())]
        unsharded: set[nn.Parameter] = set()
        module.__dict__["_unsharded_parameters"] = unsharded
        # Layer by layer, so that no rank ever holds the full model.
        for name in [*units, ""]:
            self._shard_unit(modules[name], name, unsharded)
        observe_routers(module, self._device)
        if self._zero or plan.ep > 1 or (tensor_mesh is not None and plan.dp > 1):
            vars(module)["__deepcopy__"] = refuse_copy
        if tensor_mesh is not None:
            explain_errors(module, f"{plan.tensor_dim}={plan.tensor_ranks}")
            if plan.pp == 1:
                replicate_inputs(module, tensor_mesh)
            module.register_forward_hook(lambda module, inputs, output: full_tensors(output))
            if not self._zero and plan.dp == 1:
                place_gradients(module)
            elif not self._zero:
                self._fully_shard(module, unsharded)
        elif plan.dp > 1 and not self._zero and plan.pp == 1:
            # A pipeline averages its gradients itself.
            return self.replicate(module)
        if isinstance(module, FSDPModule):
            reduce_unused_parameters(module)
            # A weight that autocast has cached would receive its gradient after the reduce-scatter.
            module.register_forward_pre_hook(torch.compiler.disable(lambda *_: torch.clear_autocast_cache()))
            self._require_forward(module, unsharded)
        return module

    def replicate(self, module: nn.Module) -> nn.Module:
        """Wraps a module in DDP."""
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ddp_ignored(module))
        group = self._mesh["dp"].get_group()
        return Replicated(module, process_group=group, init_sync=False, gradient_as_bucket_view=True)

    def _shard_unit(self, unit: nn.Module, name: str, unsharded: set[nn.Parameter]) -> None:
        plan = self.plan
        self.initialiser.materialize(unit, name)
        if plan.precision != "auto":
            keep_master_weights(unit)
        if self._experts is not None or self._tensor_mesh is not None:
            for experts in fused_experts(unit):
                if not isinstance(next(experts.parameters()), DTensor):
                    self.dispatcher(experts, None if self._experts is None else self._experts["ep"], self._tensor_mesh)
        if self._tensor_mesh is not None:
            with without_experts(unit, self._tensor_mesh) as rest:
                parallelize(rest, name, self._tensor_mesh, self._dims)
        if self._fp8 and name:
            self._fp8.convert(unit, name)
        if plan.recompute and name:
            recompute(unit)
        # Experts are averaged only over the ranks that have them. The wrapper of the rest then skips them.
        for experts in divided_experts(unit):
            if self._experts is None or isinstance(experts, FSDPModule):
                continue
            replicas = self._experts["replicas"]
            if plan.zero:
                policies = fsdp_policies(experts, plan, self._device)
                fully_shard(experts, mesh=replicas, reshard_after_forward=plan.zero == 3, **policies)
            elif self._tensor_mesh is not None or (plan.pp == 1 and replicas.size() > 1):
                replicate(experts, mesh=replicas)
        if self._zero and not isinstance(unit, FSDPModule):
            self._fully_shard(unit, unsharded)

    def _fully_shard(self, unit: nn.Module, unsharded: set[nn.Parameter]) -> None:
        plan = self.plan
        unsupported = _unsupported(unit, unsharded)
        if plan.reproducible and (names := [name for name, param in unsupported.items() if param.requires_grad]):
            raise PlanError(
                f"zero={plan.zero} cannot shard {names[0]} with reproducible: it is a scalar, or its dtype differs "
                "from the rest of its layer. Remove `zero`"
            )
        unsharded.update(unsupported.values())
        if self._tensor_mesh is not None:
            place_gradients(nn.ParameterList(unsupported.values()))
        # torch finds tensors in lists but not in arbitrary objects, and loses the gradients of those that it misses.
        unit.register_forward_hook(lambda module, inputs, output: Flat(output))
        if self._zero:
            mesh = self._mesh["copies", "shard"] if plan.copies > 1 else self._mesh["dp"]
            policies = fsdp_policies(unit, plan, self._device)
            fully_shard(unit, mesh=mesh, reshard_after_forward=plan.zero == 3, ignored_params=unsharded, **policies)
        else:
            replicate(unit, mesh=self._mesh["dp"], ignored_params=unsharded)
        unit.register_forward_hook(lambda module, inputs, output: output.tree())
        wrap_method(unit, "forward", _with_hooks, unit)

    def _require_forward(self, model: nn.Module, unsharded: set[nn.Parameter]) -> None:
        """Explains the failure of a submodule that is called while its parameters are still sharded."""
        for name, module in _own_modules(model):
            keys = [key for key, param in module.named_parameters(recurse=False) if param not in unsharded]
            if name and keys:
                module.register_forward_pre_hook(
                    partial(_check_gathered, name, keys[0], int(self._tensor_mesh is not None))
                )


def unsharded_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Returns the parameters that `fully_shard` cannot take. Every rank has all of them."""
    unsharded = vars(inner(model))["_unsharded_parameters"]
    return [param for param in model.parameters() if param in unsharded]


def _with_hooks(unit: Any, forward: Any, /, *args: Any, **kwargs: Any) -> Any:
    """A direct call of `forward` would skip the hooks that gather the parameters and reduce their gradients."""
    return (unit if unit._get_fsdp_state()._training_state.name == "IDLE" else forward)(*args, **kwargs)


def _own_modules(unit: nn.Module, name: str = "") -> list[tuple[str, nn.Module]]:
    """Returns a unit's modules, without the units nested in it."""
    children = [(key, child) for key, child in unit.named_children() if not isinstance(child, FSDPModule)]
    return [
        (name, unit),
        *(each for key, child in children for each in _own_modules(child, f"{name}.{key}".lstrip("."))),
    ]


def _unsupported(unit: nn.Module, known: set[nn.Parameter]) -> dict[str, nn.Parameter]:
    """Returns a unit's scalars, and its trainable parameters that do not have the prevailing dtype."""
    params = {
        f"{name}.{key}".lstrip("."): param
        for name, module in _own_modules(unit)
        for key, param in module.named_parameters(recurse=False)
        if param not in known
    }
    sizes = Counter[torch.dtype]()
    for param in params.values():
        sizes[param.dtype] += param.numel() * param.requires_grad
    dtype = max(sizes, key=sizes.__getitem__, default=None)
    return {
        name: param
        for name, param in params.items()
        if not param.ndim or (param.requires_grad and param.dtype != dtype)
    }


def _check_gathered(name: str, key: str, gathered_mesh_dims: int, module: nn.Module, inputs: Any) -> None:
    param = getattr(module, key)
    if isinstance(param, DTensor) and param.device_mesh.ndim > gathered_mesh_dims:
        raise PlanError(
            f"cannot call {name} outside the model's forward, because its parameters are sharded. Call it from a "
            "method of the model, and name that method in run.shard(..., methods=[...])"
        )
