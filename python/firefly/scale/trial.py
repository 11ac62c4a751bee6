"""The trial before the first step: forward passes that show whether a few samples give what their two halves give."""

import math
import pickle
import random
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

import numpy
import torch
import torch.distributed as dist
from torch import nn

from .batch_norm import BatchNorms, microbatch_error
from .graph import number
from .microbatches import split_batch
from .mixing import replaced_halves
from .plan import Plan, PlanError
from .replicas import persistent_buffers
from .rules import not_equal
from .terms import Kind, Scalars, Size, find_terms
from .tree import Flat, count_samples, local, map_tensors, tensors, total_bytes
from .weighting import Weighting
from .world import gather, restored_generators

__all__ = ["Forward", "SavedBuffers", "Trial", "disable_randomness", "without_activations"]

# Halves of one sample would hide a term that takes the first two.
_MIN_SAMPLES, _MAX_SAMPLES = 5, 8
# The samples come from one rank. If they have no labels, those of the next are tried, up to so many.
_MAX_SOURCES = 3
_RANDOM_SETTINGS = ("dropout", "drop_prob", "drop_rate", "layerdrop", "jitter_noise")
_NOISE = {"rand", "rand_like", "randn", "randn_like", "normal", "normal_", "uniform_"}

Forward = Callable[[Any, Callable[[], Any]], Any]
"""Runs the model on a batch, inside a context from the given factory. Returns None on stages without the output."""


@dataclass
class _Result:
    """What one forward pass gave."""

    size: Size
    losses: list[float] = field(default_factory=list)
    terms: list[tuple[str, Kind, float | None, float, float]] = field(default_factory=list)
    """The name, the kind that the graph suggests, the count, the value, and a divisor that should be a constant."""
    outputs: list[torch.Tensor] = field(default_factory=list)
    changes: dict[str, torch.Tensor] = field(default_factory=dict)
    """What the pass added to buffers."""


class _Repeatable(Scalars):
    """Replaces the random numbers of a forward pass with constants, and notes whether it computes in 16 bits or less."""

    narrow = False

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(function, "__name__", "")
        if "dropout" in name and args:
            return args[0]
        if kwargs and "dropout_p" in kwargs:
            kwargs = {**kwargs, "dropout_p": 0.0}
        result = super().__torch_function__(function, types, args, kwargs)
        if isinstance(result, torch.Tensor):
            self.narrow |= result.is_floating_point() and result.itemsize < 4
            if name in _NOISE:
                result.detach().fill_(0.625)
            elif name in ("randint", "randint_like"):
                result.fill_(next(each for each in (*reversed(args), 1) if isinstance(each, int)) - 1)
        return result

    @staticmethod
    def global_sum(statistics: torch.Tensor) -> torch.Tensor:
        """Every pass gets the same statistics of the global batch."""
        return torch.arange(1, len(statistics) + 1).to(statistics)


class Trial:
    """Finds out how one model's loss adds up over samples, and refuses a model that couples them.

    All ranks compute the same samples, so that they run the same layers and come to the same result."""

    def __init__(
        self,
        parts: Sequence[nn.Module],
        plan: Plan,
        group: dist.ProcessGroup,
        device: torch.device,
        weighting: Weighting,
    ) -> None:
        self._parts, self._plan, self._group, self._device, self._weighting = parts, plan, group, device, weighting
        self.batch_norms = BatchNorms(parts, plan, group)
        self.done = False
        self._narrow = plan.precision != "auto"

    def run(self, batch: Any, samples: int, limit: int, forward: Forward, size: Callable[[Any, int], Size]) -> None:
        """Runs the trial. This is a collective.

        limit  the number of samples whose activations fit into memory
        """
        self.done = True
        if any(gather(self._collator_mixes(min(samples, _MAX_SAMPLES)), self._group)):
            raise not_equal("the collator computes one sample from others, as mixup or a normalisation does")
        for source in range(min(self._plan.dp, _MAX_SOURCES)):
            message = [self._pieces(batch, samples, limit) if self._group.rank() == source else None]
            dist.broadcast_object_list(message, group=self._group, group_src=source)
            if message[0] is None:
                return
            pieces = [
                (map_tensors(lambda each: each.to(self._device), piece), n) for piece, n in pickle.loads(message[0])
            ]
            skipped = self.batch_norms.skipped = list[str]()
            try:
                # The last pass repeats the first, which shows whether random numbers remain.
                results = [self._pass(forward, *each, size, limit) for each in (*pieces, pieces[0])]
                found = self._judge(results, pieces[0][0])
            except Exception as error:
                # A model need not accept other batch sizes. Other stages of a pipeline would wait, however.
                if isinstance(error, PlanError) or self._plan.pp > 1:
                    raise
                found = True, {}, None, None
            finally:
                self.batch_norms.skipped = None
            everyone = gather((skipped, found))
            names = [name for theirs, _ in everyone for name in theirs]
            if names and self.batch_norms.microbatched and not self._plan.reproducible:
                raise microbatch_error(names[0])
            for _, (_, kinds, whole, problem) in everyone:
                if problem:
                    raise not_equal(problem)
                self._weighting.rules.kinds |= kinds
                self._weighting.rules.compiled = whole or self._weighting.rules.compiled
            if all(conclusive for _, (conclusive, *_) in everyone):
                return

    def _pieces(self, batch: Any, samples: int, limit: int) -> bytes | None:
        """Returns a few samples and their two halves, each with its size. None means that the batch cannot be split."""
        # A pipeline remembers the results of each shape, which may have been computed without gradients.
        number = min(samples, max(limit, _MIN_SAMPLES if self._plan.pp == 1 else 2), _MAX_SAMPLES)
        # Unequal halves reveal wrong counts, but some models cannot take a single sample.
        first = max((number - 1) // 2, min(number // 2, 2))
        with suppress(PlanError, pickle.PicklingError, TypeError, AttributeError):
            if samples == 1 and all(len(each) == 1 for each in tensors(batch) if each.ndim):
                pieces = [
                    (map_tensors(lambda each: torch.cat([each] * 2) if each.ndim else each, batch), 2),
                    *[(batch, 1)] * 2,
                ]
            elif samples > 1 and count_samples(batch) in (1, samples):
                whole = split_batch(batch, [range(number), range(number, samples)])[0] if number < samples else batch
                halves = split_batch(whole, [range(first), range(first, number)])
                pieces = list(
                    zip(
                        self._padded(batch, number, first) or [whole, *halves],
                        (number, first, number - first),
                        strict=True,
                    )
                )
            else:
                return None
            return pickle.dumps(
                [(map_tensors(lambda each: each.detach().to("cpu", copy=True), piece), n) for piece, n in pieces]
            )
        return None

    def _collator(self) -> Any:
        """Returns `Weighting.collate` if the collator sees only a part of the batch."""
        divided = self._weighting.batch is not None and (self._plan.dp > 1 or self._plan.reproducible)
        return self._weighting.collate if divided else None

    def _collator_mixes(self, number: int) -> bool:
        if (collated := self._collator()) is None or number == 1:
            return False

        def batch_of(indices: Iterable[int]) -> list[torch.Tensor]:
            with _preserved([], self._device):
                return list(tensors(collate([deepcopy(samples[at]) for at in indices])))

        # A collator need not accept other batch sizes.
        with suppress(Exception):
            with _preserved([], self._device):
                samples, collate = collated(number)
            # Samples of different sizes cannot be mixed, and would take different amounts of random numbers.
            if len({total_bytes(batch_of([at, at])) for at in range(number)}) == 1:
                batches = map(batch_of, [range(number), range(number), replaced_halves(number)[0]])
                return any(_rows_changed(number, *each) for each in zip(*batches, strict=True))
        return False

    def _padded(self, batch: Any, number: int, first: int) -> list[Any] | None:
        """Returns pieces that the script's collator has padded separately, as it does the parts of the ranks."""
        loaded, collated = self._weighting.batch, self._collator()
        if loaded is None or collated is None:
            return None
        pieces: list[list[torch.Tensor]] = [[]]
        # A collator need not accept other batch sizes.
        with suppress(Exception), _preserved([], self._device):
            samples, collate = collated(number)
            samples.sort(key=lambda sample: total_bytes(collate([sample])))
            pieces = [list(tensors(collate(each))) for each in (samples, samples[:first], samples[first:])]
        places = {id(tensor): at for at, tensor in enumerate(tensors(loaded[0]))}
        if any(id(tensor) not in places for tensor in tensors(batch)) or any(
            len(each) != len(places) for each in pieces
        ):
            return None
        # A collator that draws random numbers or mixes samples gives the halves other contents.
        if not all(map(_is_padded_from, pieces[0], *pieces[1:])) or len(Flat(batch)) > len(list(tensors(batch))):
            return None
        return [map_tensors(lambda tensor, new=piece: new[places[id(tensor)]], batch) for piece in pieces]  # type: ignore[misc]

    def _pass(
        self, forward: Forward, piece: Any, samples: int, size: Callable[[Any, int], Size], limit: int
    ) -> _Result:
        mode, result = _Repeatable(), _Result(size(piece, samples))

        @contextmanager
        def context() -> Iterator[None]:
            with torch.enable_grad(), without_activations() if samples > limit else nullcontext(), mode:
                yield

        with _preserved(self._parts, self._device) as before, self._weighting.suspended(mode):
            # Each pass must draw other numbers from the generators that the mode does not control.
            torch.default_generator.manual_seed(seed := random.SystemRandom().getrandbits(32))
            random.seed(seed)
            numpy.random.seed(seed)
            for part in self._parts:
                disable_randomness(part)
            with warnings.catch_warnings(), torch.compiler.set_stance("force_eager"):
                warnings.simplefilter("ignore")
                output = forward(map_tensors(torch.clone, piece), context)
            for name, buffer in persistent_buffers(self._parts):
                now, old = local(buffer), before.get(name)
                if old is not None and old.shape == now.shape and not now.is_complex() and not torch.equal(now, old):
                    result.changes[name] = (now.double() - old.double()).nan_to_num()
        self._narrow |= mode.narrow
        for tensor in (each for each in tensors(output) if each.grad_fn):
            if tensor.ndim:
                result.outputs.append(tensor.detach())
                continue
            mode.record(tensor)
            result.losses.append(number(tensor))
            terms = find_terms(tensor.grad_fn, result.size, {}, mode.values)
            self._weighting.rules.note_trial(terms, result.size)
            for term in terms:
                if term.kind is not Kind.CONSTANT:
                    value = term.factor * number(mode.values[term.owner])
                    result.terms.append(
                        (term.name, term.kind, term.count, value, 1 if term.recounted else term.divisor)
                    )
        return result

    def _judge(self, results: list[_Result], batch: Any) -> tuple[bool, dict[str, Kind], Kind | None, str | None]:
        """Returns whether the samples had a loss, the kinds of its terms, its own kind, and what couples the samples."""
        *results, again = results
        whole, first, second = results
        tolerance = 3e-2 if self._narrow else 1e-4 if self._device.type == "cpu" else 2e-3
        problem = None if self._plan.reproducible else self._buffer_problem(results, tolerance)
        for one, *halves, repeated in zip(*(each.outputs for each in (*results, again)), strict=False):
            sizes = [(each.size.samples,) * 2 for each in results]
            if [tuple(each.shape[:2]) for each in (one, *halves)] == sizes:
                problem = "the model's output compares each sample with all others, as for a contrastive loss"
            by_sample = [each.shape for each in (one, *halves)] == [(n, *one.shape[1:]) for n, _ in sizes]
            if by_sample and _close(one, repeated, tolerance) and not _close(one, torch.cat(halves), 10 * tolerance):
                problem = "the model's output for one sample depends on the other samples, or on their padding"
        if not whole.losses or not all(each.losses for each in (first, second, again)):
            return True, {}, None, problem
        if not math.isclose(whole.losses[0], again.losses[0], rel_tol=tolerance / 10):
            return not math.isnan(whole.losses[0]), {}, None, problem
        means: dict[Kind, list[float]] = {
            Kind.LABELS: [each.size.labels for each in (first, second)],
            Kind.SAMPLES: [each.size.samples for each in (first, second)],
        }
        overall = _fit([each.losses[0] for each in results], means, tolerance)
        if not len(whole.terms) == len(first.terms) == len(second.terms):
            return True, {name: overall for each in results for name, *_ in each.terms if overall}, overall, problem
        kinds: dict[str, Kind] = {}
        # A collator may put its own count into the batch, where it is not divided with the samples.
        given = [float(each) for each in Flat(batch) if isinstance(each, int | float) or getattr(each, "ndim", 1) == 0]
        for terms in zip(*(each.terms for each in results), strict=True):
            names, suggested, counts, values, divisors = zip(*terms, strict=True)
            own = {} if None in counts else {Kind.MEAN: list(counts[1:])}
            kind = Kind.COUPLED if Kind.COUPLED in suggested else _fit(values, own | means, tolerance)
            # A term that is divided by its own value is 1 in every piece, so its values fit any mean. A divisor that
            # equals a piece's number of samples is not listed.
            if kind is Kind.MEAN and not math.isclose(
                min(others := set(divisors) - {1} or {1}), max(others), rel_tol=tolerance
            ):
                kind = Kind.COUPLED
            elif kind is Kind.SUM and names[0].startswith("Div") and set(counts) == {1}:
                # These samples cannot show whether the divisor is a count that was clamped to 1.
                kind = None
            elif kind is Kind.SUM and counts[0] in given:
                kind = Kind.COUPLED if self.batch_norms.microbatched else Kind.MEAN
            kinds |= {name: kind for name in names if kind and kinds.get(name) is not Kind.COUPLED}
        return overall is not None, kinds, overall, problem

    def _buffer_problem(self, results: list[_Result], tolerance: float) -> str | None:
        for name in results[0].changes:
            whole, first, second = (each.changes.get(name, results[0].changes[name] * 0) for each in results)
            # Each rank sees a part of the samples, and microbatches follow one another.
            wrong = self._plan.dp > 1 and not (_close(whole, first, tolerance) and _close(whole, second, tolerance))
            if wrong or (self.batch_norms.microbatched and not _close(whole, first + second, tolerance)):
                return (
                    f"each forward pass changes the buffer {name} (if the training does not depend on it, register it "
                    "with persistent=False)"
                )
        return None


def _fit(values: Sequence[float], means: dict[Kind, list[float]], tolerance: float) -> Kind | None:
    """Returns how the first value follows from the two others, or None if they cannot show it."""
    whole, *halves = values
    if not whole or not math.isfinite(whole):
        return None
    predicted = {}
    for kind, counts in means.items():
        # The mean over no labels is NaN, or 0 with a count that was clamped to 1.
        used = [(count, value) for count, value in zip(counts, halves, strict=True) if count]
        clamped = sum(count == 1 and not value for count, value in used)
        total, count = sum(count * value for count, value in used), sum(count for count, _ in used)
        predicted[kind] = min(
            (total / max(each, 1e-30) for each in (count, count - clamped)), key=lambda mean: abs(mean - whole)
        )
    predicted[Kind.SUM] = sum(halves)
    scale = max(abs(value) for value in values if math.isfinite(value))
    errors = {kind: abs(value - whole) for kind, value in predicted.items() if math.isfinite(value)}
    best = min(errors.values(), default=math.inf)
    # A mean near zero has the rounding errors of its larger elements.
    if best > tolerance * (scale + min(0.1, 100 * tolerance)):
        return Kind.COUPLED
    return next(kind for kind, error in errors.items() if error <= max(2 * best, tolerance * scale))


def _close(one: torch.Tensor, other: torch.Tensor, tolerance: float) -> bool:
    one, other = (each.float().nan_to_num(0, 0, 0) for each in (one, other))
    return one.shape == other.shape and bool((one - other).norm() <= tolerance * one.norm())


def _rows_changed(samples: int, real: torch.Tensor, again: torch.Tensor, variant: torch.Tensor) -> bool:
    """Returns whether the rows of a batch's first half depend on its second half, which `variant` has replaced."""
    # A collator with its own generator is not repeatable.
    if not real.is_floating_point() or real.shape[:1] != (samples,) or not torch.equal(real, again):
        return False
    kept = sum(any(_close(row, other, 1e-5) for other in variant) for row in real)
    return real.shape == variant.shape and kept < samples // 2


def _is_padded_from(whole: torch.Tensor, *halves: torch.Tensor) -> bool:
    """Returns whether `whole` consists of the halves, with padding on the right or on the left."""
    if not whole.ndim or any(half.ndim != whole.ndim for half in halves) or len(whole) != sum(map(len, halves)):
        return False
    return all(
        torch.equal(rows[tuple(map(slice, half.shape))], half)
        or torch.equal(rows[tuple(slice(-n, None) for n in half.shape)], half)
        for rows, half in zip(whole.split([len(half) for half in halves]), halves, strict=True)
    )


def without_activations() -> Any:
    """Keeps only the scalars that a backward pass would need."""

    def unpack(tensor: torch.Tensor | None) -> torch.Tensor:
        if tensor is None:
            raise RuntimeError("a trial pass of firefly.scale keeps no activations")
        return tensor

    return torch.autograd.graph.saved_tensors_hooks(lambda each: each.detach() if each.numel() == 1 else None, unpack)


class SavedBuffers:
    """The values of the buffers before a pass that must leave no trace."""

    def __init__(self, parts: Sequence[nn.Module]) -> None:
        self.values = {buffer: local(buffer).detach().clone() for part in parts for buffer in part.buffers()}
        self._holders = [(module._buffers, dict(module._buffers)) for part in parts for module in part.modules()]

    def restore(self) -> None:
        for holder, held in self._holders:
            holder.update(held)
        for buffer, value in self.values.items():
            # The graph of an earlier forward pass may hold the buffer, and must not see a new version.
            local(buffer).data.copy_(value)


@contextmanager
def _preserved(parts: Sequence[nn.Module], device: torch.device) -> Iterator[dict[str, torch.Tensor]]:
    """Restores the random generators, and the modules' buffers and attributes. Yields the persistent buffers' values."""
    modules = [module for part in parts for module in part.modules()]
    holders = [(vars(module), dict(vars(module))) for module in modules]
    values = [value for _, held in holders for value in held.values()]
    lists = [(value, list(value)) for value in values if type(value) is list]
    buffers = SavedBuffers(parts)
    generators = random.getstate(), numpy.random.get_state()
    try:
        with restored_generators(device):
            yield {name: buffers.values[buffer] for name, buffer in persistent_buffers(parts)}
    finally:
        random.setstate(generators[0])
        numpy.random.set_state(generators[1])
        for holder, held in holders:
            holder.update(held)
        for value, items in lists:
            value[:] = items
        buffers.restore()


def disable_randomness(model: nn.Module) -> None:
    """Dropout draws other numbers for other microbatches, which would hide every real difference."""
    for module in model.modules():
        for name, value in vars(module).items():
            rate = name == "p" and "Dropout" in type(module).__name__
            if isinstance(value, float) and (rate or any(word in name for word in _RANDOM_SETTINGS)):
                setattr(module, name, 0.0)
