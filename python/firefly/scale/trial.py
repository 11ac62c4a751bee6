"""The trial: forward passes that show whether a few samples give what their two halves give.

The first round shows how each term of the loss adds up. In the second, each half consists of copies of one sample, so
that no statistic of a half can equal that of the whole by chance. Later trials repeat only the second round.
"""

import math
import pickle
import random
import warnings
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from itertools import permutations
from typing import Any, NamedTuple

import numpy
import torch
import torch.distributed as dist
from torch import nn

from .attributes import ModelState, Values
from .batch_norm import BatchNorms, microbatch_error
from .graph import number, row_of
from .microbatches import select_rows, split_batch
from .mixing import replaced_halves
from .plan import Plan, PlanError
from .replicas import persistent_buffers
from .rules import SAME_NOISE, not_equal
from .terms import Kind, Scalars, Size, find_terms
from .tree import Flat, count_samples, local, map_tensors, tensors, total_bytes
from .variables import GENERATORS, GLOBAL_GENERATORS, callers, find_paths, restored
from .weighting import Weighting
from .world import gather, restored_generators

__all__ = ["Forward", "SavedBuffers", "Trial", "disable_randomness", "without_activations"]

# Halves of one sample would hide a term that takes the first two.
_MIN_SAMPLES, _MAX_SAMPLES = 5, 8
# The samples come from one rank. If they have no labels, those of the next are tried, up to so many.
_MAX_SOURCES = 3
_MAX_TERMS = 64
_RANDOM_SETTINGS = ("dropout", "drop_prob", "drop_rate", "layerdrop", "jitter_noise")
_NOISE = {"rand", "rand_like", "randn", "randn_like", "normal", "normal_", "uniform_", "randint", "randint_like"}

Forward = Callable[[Any, Callable[[], Any]], Any]
"""Runs the model on a batch, inside a context from the given factory. Returns None on stages without the output."""
Pieces = list[tuple[Any, int]]
"""A few samples and their two halves, each with its number of samples."""


class _Value(NamedTuple):
    """A term in one pass. The `Term` itself would keep the activations of that pass."""

    name: str
    identity: tuple[str, int | None]
    kind: Kind
    selected: bool
    divided_by: float | None
    value: float
    divisor: float
    """It should be a constant."""


@dataclass
class _Result:
    """What one forward pass gave."""

    size: Size
    losses: list[float] = field(default_factory=list)
    terms: list[_Value] = field(default_factory=list)
    """Those that depend on the samples."""
    outputs: list[torch.Tensor] = field(default_factory=list)
    changes: dict[str, torch.Tensor] = field(default_factory=dict)
    """What the pass added to buffers."""
    attributes: Values = field(default_factory=dict)
    """The plain attributes that the pass changed, with their new values."""
    is_random: bool = False
    draws: list[float] = field(default_factory=list)
    """What the generators give next. That differs between passes that use random numbers for each sample."""
    states: list[int] = field(default_factory=list)
    """A checksum of each of the script's own generators, even if the pass has replaced its numbers."""


class _Verdict(NamedTuple):
    """What the passes over a few samples and their halves have shown."""

    conclusive: bool
    kinds: dict[str, Kind]
    overall: Kind | None = None
    """The kind of the whole loss."""
    problem: str | None = None


class _Repeatable(Scalars):
    """Replaces the random numbers of a forward pass with constants, and notes whether it computes in 16 bits or less."""

    narrow = compiled = False

    def __init__(self, noise: float) -> None:
        super().__init__()
        self._noise = noise
        self.replaced: set[Any] = set()
        """The generators whose numbers have been replaced."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(function, "__name__", "")
        if not self.compiled and any(isinstance(each, torch.Tensor) and not each.requires_grad for each in args):
            self.compiled = any(frame.f_code.co_name == "compile_wrapper" for frame in callers())
        if "dropout" in name and args:
            return args[0]
        if kwargs and "dropout_p" in kwargs:
            kwargs = {**kwargs, "dropout_p": 0.0}
        if replaces := name in _NOISE or name == "randperm":
            self.replaced.add((kwargs or {}).get("generator"))
        with restored_generators() if replaces else nullcontext():
            result = super().__torch_function__(function, types, args, kwargs)
        if isinstance(result, torch.Tensor):
            self.narrow |= result.is_floating_point() and result.itemsize < 4
            if name == "randperm":
                result.copy_(torch.arange(len(result) - 1, -1, -1))
            elif name.startswith("randint"):
                result.fill_(next(each for each in (*reversed(args), 1) if isinstance(each, int)) - 1)
            elif name in _NOISE:
                result.detach().fill_(self._noise)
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
        self.state = ModelState(parts)
        self.has_compiled_code = False
        """Whether code that `torch.compile` has wrapped takes a tensor without gradients, such as an input."""
        self._narrow = plan.precision != "auto"
        self._runs = 0
        self._time_first = self._is_random = False
        self._generators: list[Any] = []

    def run(
        self, batch: Any, samples: int, limit: int, forward: Forward, size: Callable[[Any, int], Size], moved: bool
    ) -> bool:
        """Runs the trial, and returns whether the model draws random numbers other than dropout. This is a collective.

        limit  the number of samples whose activations fit into memory
        moved  whether the samples may be the second dimension
        """
        is_first, self._runs, rules = not self._runs, self._runs + 1, self._weighting.rules
        self._generators = [each for _, each in find_paths(lambda each: type(each) in GENERATORS, ())]
        if is_first and any(gather(self._collator_mixes(min(samples, _MAX_SAMPLES)), self._group)):
            raise not_equal("the collator computes one sample from others, as mixup or a normalisation does")
        for copies in (False, True) if is_first else (True,):
            for source in range(min(self._plan.dp, _MAX_SOURCES)):
                message = [self._attempts(batch, samples, limit, copies, moved) if self._group.rank() == source else []]
                dist.broadcast_object_list(message, group=self._group, group_src=source)
                everyone: list[_Verdict] = []
                for attempt in message[0]:
                    # A generator that was not found looks like a problem, which only the last attempt must rule out.
                    repeat = not copies or attempt is message[0][-1]
                    everyone = self._verdicts(pickle.loads(attempt), forward, size, limit, not copies, repeat)
                    if not any(each.problem or Kind.COUPLED in each.kinds.values() for each in everyone):
                        break
                for _, kinds, overall, problem in everyone:
                    if problem:
                        raise not_equal(problem)
                    rules.kinds |= {name: kind for name, kind in kinds.items() if not copies or kind is Kind.COUPLED}
                    if overall is Kind.COUPLED or (overall and not copies):
                        rules.classify_compiled(overall)
                if all(each.conclusive for each in everyone):
                    break
        return self._is_random

    def _verdicts(
        self,
        splits: list[Pieces],
        forward: Forward,
        size: Callable[[Any, int], Size],
        limit: int,
        classifies: bool,
        repeat: bool,
    ) -> list[_Verdict]:
        """Returns what the ranks have found. `repeat` computes the whole twice, to see whether random numbers remain."""
        skipped = self.batch_norms.skipped = list[str]()
        verdicts, noise, results = [], set[int](), list[_Result]()
        try:
            for pieces in map_tensors(lambda each: each.to(self._device), splits):
                results = [
                    self._pass(forward, x, size(x, n), limit, classifies, {}) for x, n in pieces + pieces[:repeat]
                ]
                verdicts.append(self._judge(results[:3], results[-1 if repeat else 0], pieces[0][0]))
                states = zip(_checksums(self._generators), results[0].states, results[1].states, strict=True)
                noise |= {before for before, whole, half in states if whole != half}
        except Exception as error:
            # A model need not accept other batch sizes. Other stages of a pipeline would wait, however.
            if isinstance(error, PlanError) or self._plan.pp > 1:
                raise
        finally:
            self.batch_norms.skipped = None
        if self._plan.dp > 1 and classifies and any(gather(bool(set.intersection(*gather(noise, self._group))))):
            raise not_equal(SAME_NOISE)
        whole = results[0] if len(verdicts) == len(splits) else None
        names, found, changed = zip(*gather((skipped, verdicts, whole and (bool(whole.attributes), whole.is_random))))
        if any(names) and self.batch_norms.microbatched and not self._plan.reproducible:
            raise microbatch_error(next(filter(None, names))[0])
        everyone = [verdict for theirs in found for verdict in theirs]
        self._is_random = any(is_random for _, is_random in filter(None, changed))
        if all(changed) and any(attributes for attributes, _ in changed):
            piece, samples = pieces[0]
            compute = partial(self._pass, forward, piece, size(piece, samples), limit, False)
            everyone.append(_Verdict(True, {}, None, self._state_problem(results[:3], compute)))
        return everyone

    def _state_problem(self, results: list[_Result], compute: Callable[[Values], _Result]) -> str | None:
        """Returns which attributes differ between the ranks or microbatches, if the result depends on them."""
        whole, plan = results[0], self._plan
        self.batch_norms.skipped = []
        try:
            # These plans run a module in the middle of another microbatch, or in a loop of the script.
            rewinds = not (plan.pp > 1 or plan.recompute or plan.reproducible)
            second, again = compute(whole.attributes), compute({})
            changes = [each.attributes for each in results]
            suspects = self.state.suspects(changes, second.attributes, self.batch_norms.microbatched, rewinds)
            far = None
            # The model may index a table with its counter. Other stages of a pipeline would wait, however.
            with suppress(*[] if plan.pp > 1 else [ArithmeticError, LookupError, RuntimeError, ValueError]):
                far = compute(suspects)
        finally:
            self.batch_norms.skipped = None
        differs = _is_same(whole, again, self._tolerance) and not (far and _is_same(whole, far, self._tolerance))
        everyone = gather((differs, [f"{type(module).__name__}.{key}" for module, key in suspects]))
        names = sorted({name for _, theirs in everyone for name in theirs})
        if not names or not any(theirs for theirs, _ in everyone):
            return None
        return (
            f"each forward pass changes {' and '.join(names)}, on which the result depends (set it in the training loop "
            "instead, as from run.steps or run.gather)"
        )

    @property
    def _tolerance(self) -> float:
        return 3e-2 if self._narrow else 1e-4 if self._device.type == "cpu" else 2e-3

    def _attempts(self, batch: Any, samples: int, limit: int, copies: bool, moved: bool) -> list[bytes]:
        """Returns several ways to take a few samples and their halves. A problem counts only if all of them show it.

        One alone could mislead, because rounding may send a token to another expert."""
        shape = next((each.shape for each in tensors(batch) if each.ndim), torch.Size())
        second = samples > 1 and shape[1:2] == (samples,)
        # After the first batches, the loop's operations on integers are no longer followed.
        self._time_first |= second and (moved or shape[0] % samples > 0)
        if second and shape[0] == samples:
            dims = [0, 1] if self._time_first else [0]
        else:
            dims = [int(second and moved)]
        attempts = []
        for dim in dims:
            swapped = [bool(dim) and each.shape[1:2] == (samples,) for each in tensors(batch)]
            for sample in [(self._runs + at) % samples for at in range(2)] if copies else [None]:
                with suppress(PlanError, pickle.PicklingError, TypeError, AttributeError):
                    if splits := self._splits(_transposed(batch, swapped), samples, limit, sample):
                        back = [[(_transposed(piece, swapped), n) for piece, n in each] for each in splits]
                        attempts.append(pickle.dumps(map_tensors(_on_host, back)))
        return attempts

    def _splits(self, batch: Any, samples: int, limit: int, copied: int | None) -> list[Pieces]:
        """Returns nothing if the batch cannot be split.

        copied  the sample whose copies are to be one half. It is each half in turn, because the larger has the median
        """
        number = min(samples, max(limit, _MIN_SAMPLES), _MAX_SAMPLES)
        # Unequal halves reveal wrong counts, but some models cannot take a single sample.
        first = max((number - 1) // 2, min(number // 2, 2))
        if samples == 1 and all(len(each) == 1 for each in tensors(batch) if each.ndim):
            doubled = map_tensors(lambda each: torch.cat([each] * 2) if each.ndim else each, batch)
            return [[(doubled, 2), (batch, 1), (batch, 1)]]
        if samples == 1 or count_samples(batch) not in (1, samples):
            return []
        if copied is not None and count_samples(batch) == samples:
            orders = permutations([copied, _least_alike(batch, copied)])
            wholes = [select_rows(batch, [one] * first + [other] * (number - first), samples) for one, other in orders]
        else:
            wholes = [split_batch(batch, [range(number), range(number, samples)])[0] if number < samples else batch]
        padded = self._padded(batch, number, first) if copied is None else None
        splits = (padded or [whole, *split_batch(whole, [range(first), range(first, number)])] for whole in wholes)
        return [list(zip(each, (number, first, number - first), strict=True)) for each in splits]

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

    def _pass(self, forward: Forward, piece: Any, size: Size, limit: int, classifies: bool, given: Values) -> _Result:
        # Each trial takes other branches in a model that mixes samples only with some probability.
        mode, result = _Repeatable(0.01 + (0.615 + 0.374 * (self._runs - 1)) % 0.98), _Result(size)

        @contextmanager
        def context() -> Iterator[None]:
            with torch.enable_grad(), without_activations() if size.samples > limit else nullcontext(), mode:
                yield

        with _preserved(self._parts, self._device, self._generators) as before, self._weighting.suspended(mode):
            torch.default_generator.manual_seed(self._runs)
            random.seed(self._runs)
            numpy.random.seed(self._runs)
            for part in self._parts:
                disable_randomness(part)
            attributes, unused = self.state.begin(given), _checksums(GLOBAL_GENERATORS)
            with warnings.catch_warnings(), torch.compiler.set_stance("force_eager"):
                warnings.simplefilter("ignore")
                output = forward(map_tensors(torch.clone, piece), context)
            result.attributes = self.state.changes(attributes)
            result.is_random = bool(mode.replaced) or _checksums(GLOBAL_GENERATORS) != unused
            drawn = (float(torch.rand((), device=each)) for each in ("cpu", self._device))
            result.states = _checksums(self._generators)
            used = (x for each, x in zip(self._generators, result.states, strict=True) if each not in mode.replaced)
            result.draws = [random.random(), numpy.random.random(), *drawn, *used]
            for name, buffer in persistent_buffers(self._parts):
                now, old = local(buffer), before.get(name)
                if old is not None and old.shape == now.shape and not now.is_complex() and not torch.equal(now, old):
                    result.changes[name] = (now.double() - old.double()).nan_to_num()
        self._narrow |= mode.narrow
        self.has_compiled_code |= mode.compiled
        for tensor in (each for each in tensors(output) if each.grad_fn):
            if tensor.ndim:
                result.outputs.append(tensor.detach())
                continue
            mode.record(tensor)
            result.losses.append(number(tensor))
            terms = find_terms(tensor.grad_fn, result.size, {}, mode.values)
            if classifies:
                self._weighting.rules.note_trial(terms, result.size)
            for term in self._weighting.rules.with_heads(terms):
                if term.kind is not Kind.CONSTANT:
                    value, divisor = (
                        term.factor * number(mode.values[term.owner]),
                        1 if term.recounted else term.divisor,
                    )
                    selected = term.selected and not row_of(term.node, size.samples)
                    result.terms.append(
                        _Value(term.name, term.identity, term.kind, selected, term.count, value, divisor)
                    )
        return result

    def _judge(self, results: list[_Result], again: _Result, batch: Any) -> _Verdict:
        (whole, first, second), tolerance = results, self._tolerance
        problem = None if self._plan.reproducible else self._buffer_problem(results, tolerance)
        repeatable = whole.draws == first.draws == second.draws
        sizes = [each.size.samples for each in results]
        for one, *halves, repeated in zip(*(each.outputs for each in (*results, again)), strict=False):
            shapes = [each.shape for each in (one, *halves)]
            if [each[:2] for each in shapes] == [(n, n) for n in sizes]:
                problem = "the model's output compares each sample with all others, as for a contrastive loss"
            for dim in range(2 if repeatable and _close(one, repeated, tolerance) else 0):
                by_sample = shapes == [(*one.shape[:dim], n, *one.shape[dim + 1 :]) for n in sizes]
                if by_sample and not _close(one, torch.cat(halves, dim), 10 * tolerance):
                    problem = "the model's output for one sample depends on the other samples, or on their padding"
        if not whole.losses or not all(each.losses for each in (first, second, again)):
            return _Verdict(True, {}, None, problem)
        if not repeatable or not math.isclose(whole.losses[0], again.losses[0], rel_tol=tolerance / 10):
            return _Verdict(not math.isnan(whole.losses[0]), {}, None, problem)
        means: dict[Kind, list[float]] = {
            Kind.LABELS: [each.size.labels for each in (first, second)],
            Kind.SAMPLES: [each.size.samples for each in (first, second)],
        }
        overall = _fit([each.losses[0] for each in results], means, tolerance)
        if (matched := _matched(results)) is None:
            # Means over the tasks that are present are right as long as every part has them all, which `Rules` checks.
            if overall in (Kind.SUM, Kind.COUPLED) and all(x.selected and x.kind is Kind.MEAN for x in whole.terms):
                # With as many tasks as samples, they look like a sum over the samples.
                is_sum = overall is Kind.SUM and len(whole.terms) >= whole.size.samples
                overall = Kind.UNCLEAR if is_sum else None
            names = (term.name for each in results for term in each.terms)
            return _Verdict(True, dict.fromkeys(names, overall) if overall else {}, overall, problem)
        kinds: dict[str, Kind] = {}
        # A collator may put its own count into the batch, where it is not divided with the samples.
        given = [float(each) for each in Flat(batch) if isinstance(each, int | float) or getattr(each, "ndim", 1) == 0]
        for found in matched:
            terms, values = [each for each in found if each], [each.value if each else 0.0 for each in found]
            counts: list[Any] = [each.divided_by if each else 0 for each in found]
            own = {} if None in counts else {Kind.MEAN: counts[1:]}
            coupled = any(term.kind is Kind.COUPLED for term in terms)
            kind = Kind.COUPLED if coupled else _fit(values, own | means, tolerance)
            # A term that is divided by its own value is 1 in every piece, so its values fit any mean. A divisor that
            # equals a piece's number of samples is not listed.
            divisors = {term.divisor for term in terms} - {1} or {1}
            if kind is Kind.MEAN and not math.isclose(min(divisors), max(divisors), rel_tol=tolerance):
                kind = Kind.COUPLED
            elif kind is Kind.SUM and terms[0].name.startswith("Div") and set(counts) == {1}:
                # These samples cannot show whether the divisor is a count that was clamped to 1.
                kind = None
            elif kind is Kind.SUM and counts[0] in given:
                kind = Kind.COUPLED if self.batch_norms.microbatched else Kind.MEAN
            kinds |= {term.name: kind for term in terms if kind and kinds.get(term.name) is not Kind.COUPLED}
        return _Verdict(overall is not None, kinds, overall, problem)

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


def _matched(results: Sequence[_Result]) -> list[Sequence[_Value | None]] | None:
    """Returns each term of the whole with the same term of each half. A half lacks a term that has no samples there."""
    whole = results[0]
    if all(len(each.terms) == len(whole.terms) for each in results):
        return list(zip(*(each.terms for each in results), strict=True))
    numbers = [Counter(term.identity for term in each.terms) for each in results]
    # A loop over the samples has a term for each.
    if len(whole.terms) >= whole.size.samples or any(each.items() - numbers[0].items() for each in numbers):
        return None
    matched: list[Sequence[_Value | None]] = []
    for identity, count in numbers[0].items():
        alike: Any = ([each for each in result.terms if each.identity == identity] for result in results)
        matched += zip(*(each or [None] * count for each in alike), strict=True)
    return matched


def _least_alike(batch: Any, sample: int) -> int:
    """Returns the sample that differs from the given one in most tensors, so that it also has another task or label."""
    rows = [each.reshape(len(each), -1) for each in tensors(batch) if each.ndim and len(each) > 1 and each.numel()]
    return int(torch.stack([(each != each[sample]).any(1).cpu() for each in rows]).sum(0).argmax())


def _transposed(batch: Any, swapped: list[bool]) -> Any:
    flags = iter(swapped)
    return map_tensors(lambda x: x.transpose(0, 1) if next(flags) else x, batch) if any(swapped) else batch


def _checksums(generators: Sequence[Any]) -> list[int]:
    return [zlib.crc32(pickle.dumps(GENERATORS[type(each)][0](each))) for each in generators]


def _is_same(one: _Result, other: _Result, tolerance: float) -> bool:
    pairs = zip([torch.tensor(one.losses), *one.outputs], [torch.tensor(other.losses), *other.outputs], strict=False)
    return all(_close(*each, tolerance) for each in pairs)


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to("cpu", copy=True).contiguous()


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
    """Keeps only the scalars and the short vectors, such as the weights of terms, that a backward pass would need."""

    def unpack(tensor: torch.Tensor | None) -> torch.Tensor:
        if tensor is None:
            raise RuntimeError("a trial pass of firefly.scale keeps no activations")
        return tensor

    def pack(tensor: torch.Tensor) -> torch.Tensor | None:
        return tensor.detach() if tensor.numel() <= (_MAX_TERMS if tensor.ndim == 1 else 1) else None

    return torch.autograd.graph.saved_tensors_hooks(pack, unpack)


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
def _preserved(
    parts: Sequence[nn.Module], device: torch.device, own: Sequence[Any] = ()
) -> Iterator[dict[str, torch.Tensor]]:
    """Restores the random generators, and the modules' buffers and attributes. Yields the persistent buffers' values."""
    modules = [module for part in parts for module in part.modules()]
    holders = [(vars(module), dict(vars(module))) for module in modules]
    values = [value for _, held in holders for value in held.values()]
    lists = [(value, list(value)) for value in values if type(value) is list]
    buffers = SavedBuffers(parts)
    try:
        with restored_generators(device), restored([*GLOBAL_GENERATORS, *own]):
            yield {name: buffers.values[buffer] for name, buffer in persistent_buffers(parts)}
    finally:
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
