"""The passes of `Run.step` over a rank's microbatches: usually one, and two if the loss's terms must be counted first."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from .replicas import persistent_buffers
from .step import Context, Worker
from .terms import Kind
from .trial import SavedBuffers, without_activations
from .weighting import TermWeights, Totals, Weighting, Weights, no_single_weight

__all__ = ["Microbatches", "Passes"]

Microbatches = list[tuple[Any, Callable[..., None]]]


class Passes:
    """Runs one model through `engine`, which is a `Worker` or a `Pipeline`."""

    def __init__(
        self,
        parts: Sequence[nn.Module],
        engine: Any,
        weighting: Weighting,
        mesh: DeviceMesh,
        device: torch.device,
        steps_in_backward: bool,
    ) -> None:
        self._parts, self._engine, self._weighting, self._device = parts, engine, weighting, device
        self._groups = [mesh[name].get_group() for name in (["dp"] if isinstance(engine, Worker) else ["dp", "pp"])]
        self._steps_in_backward, self._by_term = steps_in_backward, False
        self._has_state = any(persistent_buffers(parts))

    def train(self, microbatches: Microbatches, weights: Weights, autocast: Context) -> Totals:
        """Accumulates the gradients of the global batch's loss. This is a collective."""
        single = len(microbatches) == 1 and isinstance(self._engine, Worker)
        if not self._by_term:
            # A loss with one mean is not computed again. A sum is, if the loss also has a penalty. A second term may
            # appear at any step, but only a model with state needs a copy of its buffers for that.
            kinds = [*self._weighting.rules.kinds.values()]
            once = weights.rules is None or (len(kinds) == 1 and Kind.SUM not in kinds and not self._has_state)
            buffers = SavedBuffers([] if once else self._parts)
            with self._weighting.suspended(weights):
                self._engine.backward(microbatches, weights, autocast)
            if totals := weights.totals(self._device, *self._groups):
                return totals
            if self._steps_in_backward:
                raise no_single_weight("InBackward")
            self._by_term = True
            buffers.restore()
            for part in self._parts:
                part.zero_grad()
        elif not single:
            buffers = SavedBuffers(self._parts)
            with self._weighting.suspended(weights):
                self._forward(microbatches, weights, autocast)
            buffers.restore()
        by_term = TermWeights(weights, self._groups[0], single)
        with self._weighting.suspended(by_term):
            self._engine.backward(microbatches, by_term, partial(by_term.recording, autocast))
        return by_term.totals(self._device, *self._groups)

    def loss(self, autocast: Context, batch: Any, context: Context) -> torch.Tensor | None:
        """Returns the loss of a batch on the ranks that compute it. No backward pass follows."""
        losses: list[torch.Tensor] = []

        def keep(index: int, loss: torch.Tensor) -> torch.Tensor:
            losses.append(loss)
            return loss

        self._forward([(batch, lambda *_: None)], SimpleNamespace(weigh=keep), partial(_with_graph, autocast, context))
        return losses[-1].reshape(()) if losses else None

    def _forward(self, microbatches: Microbatches, weights: Any, context: Context) -> None:
        if isinstance(self._engine, Worker):
            for index, (batch, seed) in enumerate(microbatches):
                seed()
                weights.weigh(index, self._engine.forward(batch, context, backward=False))
        else:
            # The terms are read from the graph. A pipeline would keep the activations of all microbatches.
            context = partial(_with_graph, context, without_activations)
            self._engine.engine.evaluate(self._engine.calls(microbatches, weights, context))


@contextmanager
def _with_graph(outer: Context, inner: Context) -> Iterator[None]:
    with outer(), inner(), torch.enable_grad():
        yield
