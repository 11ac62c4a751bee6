"""Bitwise reproducibility on any number of ranks: the `reproducible` setting.

A batch is divided into microbatches of a fixed size. Each one's gradients depend only on the weights and its samples.
They are the leaves of one tree (`canonical_tree`), along which they are summed in f32 or wider on whichever rank has
them. The sum is divided and rounded once.

    one rank, or replicas          Ranks compute adjacent microbatches and sum complete subtrees. They exchange those
                                   sums after the last microbatch (`_average_leaves` of ffreduce).
    zero=1, 2, 3 on several ranks  Ranks compute one microbatch each per round, and exchange its gradients at once.
"""

import hashlib
import operator
import os
import types
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard._fsdp_api import ReduceScatter
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from .canonical_tree import PartialSums, joins, part, rounds
from .ddp import inner
from .experts import expert_loads
from .plan import Plan, PlanError
from .step import Part
from .tree import local, on_backward
from .watch import names_of
from .world import gather, restored_generators

__all__ = ["NotReproducible", "Reproducible", "digest"]


_NOT_ELEMENTWISE = ("Adafactor", "LBFGS", "Muon")


class NotReproducible(RuntimeError):
    """Something in this run depends on the number of ranks."""


def _wide(dtype: torch.dtype) -> torch.dtype:
    """Returns the dtype in which sums are kept."""
    return torch.float32 if dtype.itemsize < 4 else dtype


def _divide(total: torch.Tensor, number: int) -> torch.Tensor:
    if total.is_cpu:
        return total.div_(number)
    # An accelerator would multiply by the reciprocal of a scalar, which rounds differently.
    return total.div_(torch.full((), number, dtype=total.dtype, device=total.device))


class Reproducible:
    """Assigns the microbatches of a run to ranks, and sums their gradients."""

    def __init__(self, plan: Plan, group: dist.ProcessGroup, device: torch.device) -> None:
        for name in ("tp", "cp", "pp", "ep", "copies"):
            if getattr(plan, name) > 1:
                why = "it splits matrix products" if name == "tp" else "it changes the order of sums"
                raise PlanError(f"{name}={getattr(plan, name)} cannot be used with reproducible: {why}; use dp or zero")
        if not plan.microbatch:
            raise PlanError(
                "microbatch is needed with reproducible, so that its size is independent of the number of ranks"
            )
        self.plan, self.group = plan, group
        self.sharded = plan.zero > 0 and plan.dp > 1
        self.number = 1
        """Microbatches in a batch."""
        self.last = True
        """The optimizer steps after this microbatch."""
        self.round = 0
        """The number of microbatches that this rank has started."""
        self.now = range(1)
        """The microbatches of the current round, or this rank's current microbatch."""
        self._backend = _native(group, device)
        if os.environ.get("FIREFLY_REDUCE_DETERMINISTIC") == "0":
            raise PlanError(
                "reproducible contradicts FIREFLY_REDUCE_DETERMINISTIC=0, which lets sums depend on the ranks"
            )
        if self._backend is None and plan.dp > 1 and not plan.zero:
            raise PlanError(
                "reproducible needs the backend ffreduce, whose sums do not depend on the ranks, or zero=1, 2, 3; "
                'let scale.start create the process group, or use backend "ffreduce" without FIREFLY_INTRA_NODE'
            )
        self._params: list[nn.Parameter] = []
        self._names: dict[nn.Parameter, str] = {}
        self._hooked: set[nn.Parameter] = set()
        self._entered = 0
        self._pass: int | None = None
        """The current backward pass, and the pass that produced this microbatch's gradients."""
        self._indices: dict[torch.Tensor, int] = {}
        self._gradients: dict[nn.Parameter, torch.Tensor] = {}
        self._sums: PartialSums[list[torch.Tensor]] = PartialSums(1, _add_all)
        self._buffers: dict[str, torch.Tensor] | None = None
        self._buffers_checked = False
        self._model: nn.Module = nn.Module()
        self._rounds, self._turn = [range(1)], 0
        # torchrun gives each rank one thread, while a single process gets one per core.
        torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS") or 1))
        if device.type != "cpu" or torch.get_num_threads() > 1:
            os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
            torch.use_deterministic_algorithms(True)
            torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
        self.conditions = _Conditions(plan, device)
        for rank, other in enumerate(gather(self.conditions.state_dict())):
            if changed := self.conditions.difference(other):
                raise NotReproducible(f"reproducible needs identical ranks; compared with rank {rank}, {changed} here")

    @property
    def native(self) -> bool:
        """The backend adds along the canonical tree."""
        return self._backend is not None

    def attach(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Takes control of the gradients of a sharded model, and of the optimizer's steps."""
        # Record the parameters now, because `fully_shard` swaps them during a step.
        self._model, self._names = model, names_of([model])
        self._track_trainable()
        inner(model).register_forward_pre_hook(lambda module, inputs: self._track_trainable())
        inner(model).register_forward_hook(lambda module, inputs, output: on_backward(output, self._enter))
        if isinstance(model, DistributedDataParallel):
            # Buffers are equal on all ranks, and checked to stay so.
            model.broadcast_buffers = False
            model.register_comm_hook(self, _exchange_bucket)
        for module in model.modules():
            if isinstance(module, FSDPModule):
                module.set_custom_reduce_scatter(_Exchange(self))
        if optimizer.defaults.get("fused") and any(param.device.type == "cpu" for param in self._params):
            raise NotReproducible(
                f"{type(optimizer).__name__}(fused=True) rounds differently on the CPU when a tensor is sharded: remove `fused`"
            )
        if self.sharded and (type(optimizer).__name__ in _NOT_ELEMENTWISE or _uses_whole_parameters(optimizer)):
            raise NotReproducible(
                f"{type(optimizer).__name__} needs full parameters, but they are sharded with "
                f"zero={self.plan.zero}: remove `zero`, or use an optimizer such as AdamW"
            )
        if self.sharded:
            _refuse_torch_clipping(self._names)
        # Learning rate schedulers need a bound method.
        step = partial(self._step, optimizer.step)
        optimizer.step = types.MethodType(lambda _, *args, **kwargs: step(*args, **kwargs), optimizer)  # type: ignore[method-assign]

    def _track_trainable(self) -> None:
        """Records the parameters that are currently trainable."""
        params = [param for param in self._names if param.requires_grad]
        if len(params) == len(self._params) and all(map(operator.is_, params, self._params)):
            return
        if self._params and self.now is not self._rounds[0]:
            raise NotReproducible(
                "parameters were frozen or unfrozen during a batch: do it before the batch's first microbatch"
            )
        for param in params:
            if param not in self._hooked:
                self._hooked.add(param)
                param.register_post_accumulate_grad_hook(self._on_gradient)
        self._params = params
        self._indices = {param: at for at, param in enumerate(params)}

    def _enter(self, number: int) -> None:
        """Called when a backward pass reaches the model's output."""
        if self._pass not in (None, number):
            raise NotReproducible(
                "backward() is called again for the same microbatch, whose gradients are already summed: add the "
                "losses, and call it once"
            )
        self._entered = number

    def divide(self, batch_size: int) -> tuple[list[int], int]:
        """Returns this rank's microbatch indices in each batch, and the total number of microbatches."""
        self.number = -(-batch_size // self.plan.microbatch)
        rank, ranks = dist.get_rank(self.group), self.plan.dp
        if self.number < ranks:
            raise PlanError(
                f"microbatch={self.plan.microbatch} splits a batch of {batch_size} into {self.number}, too few for "
                f"{ranks} ranks; use a smaller microbatch or a larger batch"
            )
        if self.sharded:
            self._rounds = rounds(self.number, ranks)
            mine = [now[rank] for now in self._rounds if rank < len(now)]
        else:
            mine = list(part(self.number, rank, ranks))
            self._rounds = [range(leaf, leaf + 1) for leaf in mine]
        self._turn, self._gradients, self._sums = 0, {}, PartialSums(self.number, _add_all)
        return mine, self.number

    def microbatches(self, size: int, epoch: int, first: int) -> Iterator[Part]:
        """Yields the rounds for the loaded microbatch, of a batch of `size` samples at position `first`. A rank
        without a microbatch in the next round repeats this one, to take part in the collectives."""
        rank = dist.get_rank(self.group) if self.sharded else 0
        own = True
        while own or (self._turn and len(self._rounds[self._turn]) <= rank):
            self.now = self._rounds[self._turn]
            self._turn = (self._turn + 1) % len(self._rounds)
            self.last = self._turn == 0
            self._begin()
            leaf = self.now[rank] if rank < len(self.now) else self.now[-1]
            yield Part(leaf, self.number, size, self.plan.seed, epoch, first)
            own = False

    def _begin(self) -> None:
        if not self._buffers_checked and self._buffers is None:
            # The experts' loads are integers, whose sum over the ranks is exact.
            buffers, loads = inner(self._model).named_buffers(), expert_loads(inner(self._model))
            self._buffers = {name: buffer.detach().clone() for name, buffer in buffers if name not in loads}
        self._pass = None
        self.round += 1
        if self.now is self._rounds[0]:
            left = [param for param in self._names if param.grad is not None]
            if left and self._any([param.grad for param in left]):
                raise NotReproducible(
                    f"{self._names[left[0]]} still has the gradient of the previous batch: a step takes one batch, so give "
                    "run.batches a larger one instead of accumulating, and call optimizer.zero_grad() after each step"
                )
            for param in left:
                # Adding to the zeros that `zero_grad` may leave can change the sign of a zero.
                param.grad = None
        if isinstance(self._model, DistributedDataParallel):
            self._model.require_backward_grad_sync = self.last
        elif isinstance(self._model, FSDPModule) and self.plan.zero < 3:
            self._model.set_reshard_after_backward(self.last)
        if self._gradients:
            # These are the previous microbatch's gradients. Unused parameters count as zero.
            grads = [self._gradients.get(param) for param in self._params]
            pairs = zip(self._params, grads, strict=True)
            whole = [torch.zeros_like(param) if grad is None else grad for param, grad in pairs]
            self._gradients = {}
            self._sums.push(range(self.now[0] - 1, self.now[0]), whole)

    def _any(self, grads: Iterable[Any]) -> bool:
        """Returns whether any element is nonzero on any rank."""
        found = torch.stack([local(grad).any() for grad in grads]).any().float()
        dist.all_reduce(found, dist.ReduceOp.MAX, group=self.group)
        return bool(found)

    def _on_gradient(self, param: nn.Parameter) -> None:
        """Called when backward() has made a parameter's gradient."""
        self._pass = self._entered
        if not self.last:
            if not self.sharded:
                assert param.grad is not None
                self._gradients[param] = param.grad
            param.grad = None
        elif self.plan.dp == 1 and self.number > 1:
            assert param.grad is not None
            total = param.grad.to(_wide(param.grad.dtype))
            self._join([param], [total])
            _divide(total, self.number)
            if total is not param.grad:
                param.grad.copy_(total)

    def complete(self) -> None:
        """Sums, on one rank, the gradients of the parameters that the last microbatch did not use."""
        if self.plan.dp == 1 and self.number > 1:
            for param in self._params:
                if param.grad is None:
                    param.grad = torch.zeros_like(param)
                    self._on_gradient(param)

    def _join(self, params: Iterable[torch.Tensor], sums: list[torch.Tensor]) -> list[list[torch.Tensor]]:
        """Adds this rank's matching partial sums to the last microbatch's gradients. Returns the partial sums that
        the tree keeps separate."""
        indices = [self._indices[param] for param in params]
        before, leaves = list(self._sums.sums), self.now
        while before and joins(before[-1][0], leaves, self.number):
            left, grads = before.pop()
            torch._foreach_add_(sums, [grads[at] for at in indices])
            leaves = range(left.start, leaves.stop)
        return [[grads[at] for at in indices] for _, grads in before]

    def clip(self, most: float) -> torch.Tensor:
        """Like `clip_grad_norm_`, but on gathered gradients, because norms of shards round differently."""
        if not self.last:
            return torch.zeros(())
        norms = []
        for param in self._params:
            if param.grad is not None:
                whole = param.grad.full_tensor() if isinstance(param.grad, DTensor) else param.grad
                norms.append(torch.linalg.vector_norm(whole.contiguous(), dtype=_wide(whole.dtype)))
        total = torch.linalg.vector_norm(torch.stack(norms))
        nn.utils.clip_grads_with_norm_(self._params, most, total)
        return total

    def exchange(self, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Averages a bucket over all microbatches, once the last microbatch's gradients are ready."""
        total, further = bucket.buffer(), list[torch.Tensor]()
        if self.number > self.plan.dp:
            total = total.to(_wide(total.dtype))
            grads = bucket.gradients()
            for sums in self._join(bucket.parameters(), _like(grads, total)):
                further.append(torch.empty_like(total))
                torch._foreach_copy_(_like(grads, further[-1]), sums)
        # Otherwise these are the leaves themselves, which the backend widens.
        work = self._backend._average_leaves(total, [*further, total], self.number)
        return work.get_future().then(lambda done: done.value()[0])

    def _step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._buffers is not None:
            now = dict(inner(self._model).named_buffers())
            for name, buffer in self._buffers.items():
                if name not in now or not torch.equal(now[name], buffer):
                    raise NotReproducible(
                        f"{name} changes with each microbatch that a rank computes, as statistics of BatchNorm do, so it would "
                        "differ between ranks: use GroupNorm or LayerNorm, or remove `reproducible`"
                    )
            self._buffers, self._buffers_checked = None, True
        if not self.last:
            return None
        result = step(*args, **kwargs)
        self._sums = PartialSums(self.number, _add_all)
        return result


def _uses_whole_parameters(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether copies of an optimizer update a part of a small matrix differently if they lack the rest."""

    def updated(group: dict[str, Any], rows: int) -> torch.Tensor:
        values = torch.arange(1.0, 1 + 8 * rows).view(rows, 8)
        param, trial = nn.Parameter(values.cos()), object.__new__(type(optimizer))
        # Without the hooks, and without a scheduler's wrapper of `step`, the copy leaves the run unchanged.
        vars(trial).update(
            {key: {} if "hooks" in key else each for key, each in vars(optimizer).items() if key != "step"}
        )
        trial.param_groups, trial.state = [{**group, "params": [param], "lr": 0.1}], defaultdict(dict)
        for step in range(1, 3):
            param.grad = (values * step).sin() * values
            torch.default_generator.manual_seed(0)
            trial.step()
        return param.detach()[:2]

    # A step of the copy would reach a wrapped optimizer itself. One that cannot take the matrix also shows nothing.
    if any(isinstance(each, torch.optim.Optimizer) for each in vars(optimizer).values()):
        return False
    with restored_generators(), suppress(Exception):
        return not all(torch.allclose(updated(group, 2), updated(group, 8)) for group in optimizer.param_groups)
    return False


def _refuse_torch_clipping(params: Iterable[nn.Parameter]) -> None:
    """Makes `clip_grad_norm_` raise for `params`. Scripts import it by name, so a function that it calls is wrapped."""
    for param in params:
        vars(param)["_clipped_by_run"] = True
    module = vars(nn.utils.clip_grad)
    if not hasattr(original := module["_clip_grads_with_norm_"], "guarded"):

        def guarded(parameters: Any, *args: Any, **kwargs: Any) -> None:
            if any(hasattr(param, "_clipped_by_run") for param in parameters):
                raise NotReproducible(
                    "torch's clip_grad_norm_ adds the norms of shards, whose rounding depends on the number of ranks: "
                    "call run.clip(norm) instead"
                )
            original(parameters, *args, **kwargs)

        vars(guarded)["guarded"] = True
        module["_clip_grads_with_norm_"] = guarded


def _like(grads: list[torch.Tensor], flat: torch.Tensor) -> list[torch.Tensor]:
    """Returns views of `flat` with the layout that `grads` have in their bucket."""
    return [flat.as_strided(grad.size(), grad.stride(), grad.storage_offset()) for grad in grads]


def _exchange_bucket(run: Reproducible, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    return run.exchange(bucket)


def _add(left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
    return left.to(_wide(left.dtype)).add_(right)


def _add_all(left: list[torch.Tensor], right: list[torch.Tensor]) -> list[torch.Tensor]:
    left = [each.to(_wide(each.dtype)) for each in left]
    torch._foreach_add_(left, right)
    return left


class _Exchange(ReduceScatter):
    """A replacement for one layer's reduce-scatter. After the last microbatch it yields the mean over all of them."""

    def __init__(self, run: Reproducible) -> None:
        self._run, self._sums, self._round = run, PartialSums(1, _add), -1

    def allocate(self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: Any,
        async_op: bool = False,
    ) -> None:
        now, ranks = self._run.now, group.size()
        if self._round == self._run.round:
            raise NotReproducible(
                "reproducible with `zero` needs one reduction per layer and microbatch, but a layer or the model was "
                "called several times: make the calls inside one `forward` and pass `layers=[]`, or remove `zero`"
            )
        self._round = self._run.round
        if (
            self._run.native
            and len(now) == ranks == 1 << (ranks.bit_length() - 1)
            and output_tensor.dtype.itemsize >= 4
        ):
            # This round is a complete subtree, which the backend sums in tree order.
            if backend := _native(group, output_tensor.device):
                backend._sum_canonically()
            dist.reduce_scatter_tensor(output_tensor, input_tensor, group=group)
            return self._take(now, output_tensor, output_tensor)
        received = torch.empty_like(input_tensor)
        dist.all_to_all_single(received, input_tensor, group=group)
        # Ignore the data of ranks that had no microbatch left.
        for leaf, grads in zip(now, received.chunk(ranks), strict=False):
            self._take(range(leaf, leaf + 1), grads, output_tensor if leaf == now[-1] else None)
        # Release the rest of the receive buffer.
        self._sums.sums = [
            (leaves, each.clone() if each.untyped_storage().data_ptr() == received.data_ptr() else each)
            for leaves, each in self._sums.sums
        ]

    def _take(self, leaves: range, grads: torch.Tensor, output: torch.Tensor | None) -> None:
        if leaves.start == 0:
            self._sums = PartialSums(self._run.number, _add)
        self._sums.push(leaves, grads)
        if self._run.last and output is not None:
            ((_, total),) = self._sums.sums
            self._sums.sums = []
            output.copy_(_divide(total, self._run.number))


class _Conditions:
    """The conditions besides the plan that results depend on. They are checkpointed and compared on resume."""

    def __init__(self, plan: Plan, device: torch.device) -> None:
        processor = dict(torch.cpu.get_capabilities())
        processor["cpu_name"] = str(processor.get("cpu_name")).partition(" ")[0]
        self._now = {
            "torch": str(torch.__version__),
            # Matrix kernels are chosen by CPU vendor, instruction set and caches. The keys are stored in checkpoints.
            **{f"the processor's {name}": value for name, value in processor.items() if not name.startswith("num_")},
            "the device": device.type
            if device.type == "cpu"
            else torch.get_device_module(device).get_device_name(device),
            "the number of threads (OMP_NUM_THREADS)": torch.get_num_threads(),
            "microbatch": plan.microbatch,
        }

    def state_dict(self) -> dict[str, Any]:
        return dict(self._now)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        changed = self.difference(state)
        if changed:
            warnings.warn(f"the resumed run is no longer bitwise reproducible: {changed}", stacklevel=2)

    def difference(self, other: Mapping[str, Any]) -> str | None:
        """Describes how `other` differs, if it does."""
        changed = [
            f"{name} was {other.get(name)} and is {now}" for name, now in self._now.items() if other.get(name) != now
        ]
        return ", ".join(changed) or None


def _native(group: dist.ProcessGroup, device: torch.device) -> Any:
    """Returns the group's ffreduce backend, or None if it uses another one."""
    backend = group._get_backend(device)
    backend = getattr(backend, "wrapped_pg", backend)  # TORCH_DISTRIBUTED_DEBUG=DETAIL
    return backend if hasattr(backend, "_average_leaves") else None


def digest(state: Mapping[str, Any]) -> str:
    """Hashes all tensors and values in `state`. This is a collective, because it gathers sharded tensors."""
    hashed = hashlib.blake2b(digest_size=16)

    def add(name: str, value: Any) -> None:
        if isinstance(value, Mapping):
            for key in sorted(value):
                add(f"{name}.{key}", value[key])
        elif isinstance(value, torch.Tensor):
            whole = value.full_tensor() if isinstance(value, DTensor) else value
            data = whole.detach().cpu().contiguous().flatten().view(torch.uint8).numpy()
            hashed.update(f"{name} {whole.dtype} {tuple(whole.shape)}".encode())
            hashed.update(data.data)
        else:
            hashed.update(f"{name} {value!r}".encode())

    add("", state)
    return hashed.hexdigest()
