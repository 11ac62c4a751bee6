"""The script's own values, such as a step counter, the best loss or a short history, in checkpoints."""

import json
import math
import warnings
import zlib
from collections import deque
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from firefly._logging import get_logger
from firefly.checkpoint.state import Varying
from firefly.checkpoint.values import decode, encode

from .choices import chosen, is_choice
from .held import Held, Variable, encoded, is_plain, is_small, loop_variables, refill
from .plan import PlanError
from .source import Source, source_name
from .variables import name_of

__all__ = ["Counters"]

_log = get_logger("firefly.scale")

# A larger tensor that appears only during the loop is data, or an activation that the script keeps to look at.
_MAX_NEW_ELEMENTS, _MAX_COLLECTED = 1 << 20, 1000
# The history has a summary of each variable for each epoch, so these must be short.
_MAX_SUMMARY_ITEMS = 100


class Counters(Varying):
    """The script's variables and attributes. Each rank saves those that have changed.

    A value is restored only if it began the same in both runs, which a time or a new setting does not."""

    def __init__(self, held: Held, device: torch.device, dp: int) -> None:
        self._device, self._ranks, self._held = device, [dp, dist.get_world_size()], held
        self._loaded: dict[str, Any] = {}
        # The summaries of the variables when they were first found, and at the start of the current loop.
        self._first: dict[str, Any] = {}
        self._before = "{}"
        self._unreliable: set[str] = set()

    def find(self, history: dict[int, str], is_first: bool) -> None:
        """Adds the variables at the start of a loop, whose directory has the finished loops in `history`."""
        self._held.find(is_first)
        summaries, known = self._summaries(), self._named()
        self._first = {name: each for name, each in summaries.items() if not known[name].start.is_added} | self._first
        # A checksum shows that a setting has changed, and this one is too short to reveal a password.
        self._settings = json.dumps({name: _checksum(each) for name, each in self._first.items()})
        self._history, self._before = history, json.dumps(self._changed(summaries))

    def record(self, epoch: int) -> None:
        """Notes the variables at the end of a loop, for `replay`."""
        before, after, known = json.loads(self._before), self._changed(self._summaries()), self._named()
        inside = [encode(known[name].path, "") for name in known if before.get(name) != after.get(name)]
        self._history[epoch] = json.dumps([after, inside])

    def entries(self) -> dict[str, Any]:
        if self._loaded:
            # The loop of a finished epoch writes an in-memory checkpoint to disk before the variables are restored.
            return self._keyed(self._loaded)
        changes: dict[str, Any] = {}
        found: dict[str, Any] = {}
        found["changes"] = [changes, self._ranks, self._settings, self._before, [*self._history.items()]]
        for path, value, start, _ in self._held.variables():
            if value is start.scalar:
                continue
            name = name_of(path)
            change = {"path": path, "began": start.began, "in place": start.id == id(value), "added": start.is_added}
            if is_plain(value):
                if value.shape != start.shape and value.numel() > (1 if start.is_added else _MAX_NEW_ELEMENTS):
                    changes[name] = change | {"large": True}
                elif start.has_changed(value):
                    changes[name], found[name] = change | {"cpu": value.is_cpu}, value.detach()
            elif start.began == [] and _is_collection(value):
                changes[name] = change | {"cpu": value[0].is_cpu, "shapes": [[*each.shape] for each in value]}
                found[name] = torch.cat([each.detach().flatten() for each in value])
            elif not is_small(value):
                changes |= {} if start.began is None else {name: change}
            elif (now := encoded(value)) != start.began:
                is_lost = is_choice(value) and chosen(now, start.scalar) is not value
                changes[name] = change if is_lost else change | {"value": now}
        return self._keyed(found)

    @staticmethod
    def _keyed(entries: dict[str, Any]) -> dict[str, Any]:
        """A load needs a tensor's layout before it has read any value."""
        layouts = {name: [x.dtype, *x.shape] if is_plain(x) else [] for name, x in entries.items()}
        return {
            f"{name}.{dist.get_rank()}.{' '.join(map(str, layouts[name])).removeprefix('torch.')}": each
            for name, each in entries.items()
        }

    def targets(self, saved: set[str]) -> dict[str, Any]:
        # A rank that the saved run did not have continues with the values of rank 0.
        mine, targets = dist.get_rank() if f"changes.{dist.get_rank()}." in saved else 0, dict[str, Any]()
        for key in sorted(saved):
            _, rank, layout = key.split(".")
            if int(rank) == mine:
                dtype, *shape = layout.split(" ")
                targets[key] = torch.empty([*map(int, shape)], dtype=getattr(torch, dtype)) if dtype else None
        return targets

    def install(self, entries: dict[str, Any]) -> None:
        self._loaded = {key.partition(".")[0]: each for key, each in entries.items()}
        if not self._loaded:
            return
        self._changes, ranks, settings, self._before, history = self._loaded["changes"]
        self._history.update(history)
        if ranks != self._ranks:
            self._require_no_shares(*ranks)
        saved, now, known = json.loads(settings), json.loads(self._settings), self._named()
        self._new = {name for name in known if name in now and saved.get(name, now[name]) != now[name]}
        derived = set[str]()
        if self._new:
            derived = Source().derived((source_name(known[name].path) for name in self._new), self._held.models)
        self._derived = {name for name, each in known.items() if source_name(each.path) in derived}

    def replay(self, epoch: int) -> None:
        """Prepares the variables for the code after the empty loop of a finished epoch.

        The loop's own results, such as a total loss, get their recorded values. A variable that differs from the record
        for another reason comes from the checkpoint's later weights, such as the best validation loss. It gets its first
        value, so that early stopping takes each of these epochs for the first."""
        if epoch not in self._history:
            return
        after, inside = json.loads(self._history[epoch])
        self._held.expect(inside := decode(inside))
        for name, variable in self._named().items():
            old, summary, recorded = variable.value, _summary(variable.value), after.get(name, self._first.get(name))
            if name in self._new or type(old) is bool or (summary is None and variable.path not in inside):
                continue
            if variable.path in inside:
                summary = recorded
            elif name in self._derived or (summary == recorded and name not in self._unreliable):
                continue
            elif type(old) is list:
                # A history keeps its length, because the script may index it by the epoch.
                old[:] = saved[: len(old)] if type(saved := self._saved(name)) is list else old
                continue
            else:
                self._unreliable.add(name)
                summary = self._first.get(name, after.get(name))
            if summary and type(summary.get("value")) is not bool:
                # An epoch's predictions are too large for the record, so those of the checkpoint stand in.
                value = self._saved(name) if "omitted" in summary else _expanded(summary, self._device)
                if value is not None or "value" in summary:
                    variable.assign(refill(old, value, variable.start.id == id(old)))

    def restore(self, is_saved: Callable[[Any], bool]) -> None:
        """Sets the variables to the loaded values. Only the loop that saved them may, because one may be its epoch.

        is_saved  whether the checkpoint has a container in any case, as it has those in `also=`"""
        if not self._loaded:
            return
        changes, counting, before = self._changes, set(loop_variables()), json.loads(self._before)
        missing = self._held.expect([each["path"] for each in changes.values() if each["added"]])
        # An object whose large tensor is missing must not get the numbers that say what it has cached.
        caches = {each["path"][:-1] for each in changes.values() if "large" in each and not each["added"]}
        source = Source()
        restored, lost, switches = [], [".".join(map(str, each[1:-1])) for each in missing], source.switches()
        for name, variable in self._named().items():
            path, old, start, owner = variable
            label, change = ".".join(map(str, path[1:])), changes.get(name)
            if change is None:
                # The code between the loops of finished epochs has run again, and may have counted.
                if start.began is None or start.is_flag or path in counting or name in self._derived:
                    continue
                change = {"began": start.began, "in place": start.id == id(old), "value": start.began}
            if "value" in change and is_small(old) and encoded(old) == change["value"]:
                continue
            if change["began"] != start.began or (isinstance(owner, torch.nn.Module) and path[:-1] in caches):
                continue
            is_flag = start.is_flag or type(change.get("value")) is bool
            if (name not in self._loaded and "value" not in change) or (is_flag and source_name(path) not in switches):
                if isinstance(old, list | deque | set) and is_saved(old):
                    continue
                if isinstance(old, list | deque) and not start.is_added:
                    # `replay` may have filled it with the mean.
                    refill(old, decode(start.began))
                lost += [] if start.is_added or "large" in change else [label]
                continue
            value = self._saved(name) if name in changes else decode(start.began)
            if name in self._derived and _summary(value) == before.get(name, self._first.get(name)):
                continue
            if path in counting:
                raise PlanError(
                    f"cannot resume the run: `{label}` had reached {value}, but its `for` loop has started again. Loop "
                    f"over run.batches itself, or use a `while` loop with `{label} += 1`, which a resume continues"
                )
            # The script may have other names for a container or a tensor.
            variable.assign(refill(old, value, change["in place"]))
            if not (start.is_added and len(path) == 2):
                restored.append(f"{label}={value:.6g}" if type(value) in (int, float) else label)
        self._loaded = {}
        if restored and dist.get_rank() == 0:
            _log.info("restored the script's variables %s", ", ".join(dict.fromkeys(restored)))
        lost += sorted(name.rpartition(".")[2] for name in self._held.iterators & source.advanced())
        if lost and dist.get_rank() == 0:
            warnings.warn(
                f"the resumed script starts again with {', '.join(dict.fromkeys(lost))}, which had changed before the "
                "checkpoint. A resume skips Booleans that guard an action, iterators, long strings, large containers, "
                "and objects or functions that the loop creates. If the training depends on one, compute it from "
                "run.steps, or pass the container in `also=`",
                stacklevel=5,
            )

    def _require_no_shares(self, dp: int, ranks: int) -> None:
        """A rank's total may be a sum, a mean or a maximum over its samples, so it cannot be divided among others."""
        combined, before = Source().combined(), json.loads(self._before)
        for name, change in self._changes.items():
            value = self._saved(name)
            is_running = value is not None and not change["added"] and _summary(value) != before.get(name)
            if is_running and source_name(change["path"]) in combined:
                label = ".".join(map(str, change["path"][1:]))
                raise PlanError(
                    f"cannot resume the run on other ranks: each of the {ranks} ranks (dp={dp}) has its own `{label}`, "
                    "and the script combines them later, so that parts would be lost or counted twice. Resume on as "
                    f"many ranks, or combine them in each step, as in `{label} += sum(run.gather(part))`"
                )

    def _saved(self, name: str) -> Any:
        """Returns a variable's value in the checkpoint, or None if it has none."""
        change = self._changes.get(name, {})
        if name not in self._loaded:
            return decode(change.get("value"))
        value, shapes = self._loaded[name].to("cpu" if change["cpu"] else self._device), change.get("shapes")
        return [*map(torch.reshape, value.split([*map(math.prod, shapes)]), shapes)] if shapes else value

    def _named(self) -> dict[str, Variable]:
        return {name_of(each.path): each for each in self._held.variables()}

    def _summaries(self) -> dict[str, Any]:
        return {name: summary for name, each in self._named().items() if (summary := _summary(each.value))}

    def _changed(self, summaries: dict[str, Any]) -> dict[str, Any]:
        return {name: each for name, each in summaries.items() if each != self._first.get(name, {"value": None})}


def _summary(value: Any) -> dict[str, Any] | None:
    """Returns a short form of a value in JSON's types. A long list of losses has only its length and its mean."""
    if is_plain(value):
        if value.numel() > _MAX_SUMMARY_ITEMS or value.is_complex() or value.is_quantized:
            return None
        return {"tensor": encode([value.tolist(), value.dtype, value.is_cpu], "")}
    is_short = is_small(value) and len(str(encoded(value))) <= 10 * _MAX_SUMMARY_ITEMS
    if not is_short and type(value) in (list, deque) and all(map(_is_loss, value)):
        with torch.no_grad():
            return {"mean": _summary(sum(value) / len(value)), "length": len(value)}
    if is_short:
        return {"value": encoded(value)}
    if is_small(value):
        return {"omitted": _checksum(encoded(value))}
    return {"omitted": len(value)} if type(value) is list else None


def _expanded(summary: dict[str, Any], device: torch.device) -> Any:
    if "tensor" in summary:
        values, dtype, is_cpu = decode(summary["tensor"])
        return torch.tensor(values, dtype=dtype, device="cpu" if is_cpu else device)
    return [_expanded(summary["mean"], device)] * summary["length"] if "mean" in summary else decode(summary["value"])


def _is_collection(value: Any) -> bool:
    """Returns whether a value is a short list of small tensors of one type, such as an epoch's predictions."""
    if type(value) is not list or len(value) > _MAX_COLLECTED or not all(map(is_plain, value)):
        return False
    return len({(x.dtype, x.device) for x in value}) == 1 and sum(map(torch.numel, value)) <= _MAX_NEW_ELEMENTS


def _is_loss(value: Any) -> bool:
    return isinstance(value, float) or (is_plain(value) and not value.dim() and value.is_floating_point())


def _checksum(summary: Any) -> int:
    return zlib.crc32(json.dumps(summary).encode()) & 0xFFFF
