"""A resumed script without `also=`: its containers, best weights, settings, counts and files. The oracle is plain torch."""

import copy
import itertools
import os
import shutil
from argparse import Namespace
from collections import Counter, defaultdict, deque
from contextlib import nullcontext, suppress
from enum import Enum
from functools import partial

import numpy
import pytest
import torch
import torch.distributed as dist
from firefly import scale
from firefly.checkpoint import Checkpoints
from harness import run
from scale_models import whole
from test_scale_copies import INPUTS, epoch, net, outputs, sgd, start, update
from torch.nn import functional


class Crash(Exception):
    pass


def resumed(script, plans, directory, steps):
    """Stops a script after each of `steps` under the first plan, and returns its result under the second."""
    for step in steps:
        with suppress(Crash):
            script(plans[0], directory, step)
    return script(plans[1], directory, None)


def pause(running, stop):
    if stop is not None and running.steps + 1 == stop:
        running.stop()


def leave(running, stop):
    if stop is not None and running.steps == stop:
        raise Crash


class Callback:
    def __init__(self):
        self.calls = 0


def collecting(plan, directory=None, stop=None):
    running = start(plan)
    model, optimizer = running.shard(net(), sgd)
    history, window, counts, sums, phase, pair = [], deque(maxlen=2), Counter(), numpy.zeros(2), "warm", (0, 0)
    alias, callbacks, named, best, weights = history, [Callback()], [0.5] * 2000, float("inf"), None
    for _ in range(3):
        for index, (inputs, target) in enumerate(epoch(running, checkpoints=directory, also={"named": named})):
            update(optimizer, functional.mse_loss(model(inputs), target) * (1 + index + sum(window)) / 9)
            history.append(index)
            window.append(len(alias))
            named.append(0.5)
            counts[index] += 1
            sums += index
            callbacks[0].calls += 1
            if len(history) == 2:
                phase, pair, best, weights = "main", (1.5, 2), 0.0, copy.deepcopy(model.state_dict())
                next(model.parameters()).requires_grad_(False)
            pause(running, stop)
        leave(running, stop)
    last = outputs(model)
    model.load_state_dict(weights)
    return (last, outputs(model), sums), (alias, window, counts, phase, pair, callbacks[0].calls, len(named), best)


@pytest.mark.parametrize("plans", [("dp=2", "zero=3"), ("zero=3", "dp=2")])
def test_containers_best_weights_frozen_layers_and_enumerate_continue(tmp_path, plans):
    def body(rank):
        found, wanted = resumed(collecting, plans, tmp_path, [4, 5]), collecting(None)
        torch.testing.assert_close(found[0], wanted[0])
        assert repr(found[1]) == repr(wanted[1])

    run(2, body)


def test_a_switch_continues_a_guard_is_named_and_a_credential_is_not_saved(tmp_path):
    def script(plan, directory, stop):
        running, warm, _quiet, token = start(plan), True, True, None
        auxiliary, weights = True, []
        running.shard(net(), sgd, functional.mse_loss)
        for batch in epoch(running, checkpoints=directory):
            running.step(batch)
            if warm:
                print("a setup that each process needs")
            weights.append(0.5 if auxiliary else 0)
            warm, auxiliary, _quiet, token = False, False, False, "secret" * 5
            pause(running, stop)
        return weights, _quiet, token

    def body(rank):
        with pytest.warns(UserWarning, match="starts again with warm, which had changed"):
            assert resumed(script, ("", ""), tmp_path, [2])[0] == [0.5, 0, 0]

    run(1, body)
    assert not any(b"secret" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())


def doubled(loss, factor):
    return 2 * factor * loss


def tripled(loss, factor):
    return 3 * factor * loss


def phased(plan, directory=None, stop=None, renames=False):
    phases = Enum("Phase", "WARM MAIN")
    running = start(plan)
    model, optimizer = running.shard(net(), sgd)
    phase, criterion, later = phases.WARM, functional.mse_loss, None
    scaled, penalty = partial(doubled, factor=0.5), lambda loss: loss
    for number in range(3):
        for index, (inputs, target) in enumerate(epoch(running, checkpoints=directory)):
            loss = penalty(scaled(criterion(model(inputs), target))) * (0.25 if phase is phases.WARM else 0.5)
            update(optimizer, later(loss, 0.25) if later else loss)
            if (number, index) == (0, 1):
                phase, criterion, later = phases.MAIN, functional.l1_loss, tripled
                scaled, penalty = partial(tripled, factor=0.5), (lambda loss: loss / 2) if renames else penalty
            pause(running, stop)
        leave(running, stop)
    return outputs(model), phase.name


def test_a_chosen_function_or_enum_member_continues_and_a_lambda_is_named(tmp_path):
    def body(rank):
        with pytest.warns(UserWarning, match="starts again with penalty, which") if rank == 0 else nullcontext():
            resumed(partial(phased, renames=True), ("dp=2", "dp=2"), tmp_path / "lambda", [3])
        return resumed(phased, ("dp=2", "zero=3"), tmp_path / "run", [3, 6])

    wanted = phased(None)
    for found in run(2, body):
        torch.testing.assert_close(found[0], wanted[0])
        assert found[1] == "MAIN"


def test_an_in_memory_checkpoint_of_a_later_epoch_has_the_variables(tmp_path):
    def script(crash):
        running, count = scale.start(), 0
        running.shard(net(), sgd, functional.mse_loss)
        checkpoints, numbers = Checkpoints(tmp_path), []
        for number in range(3):
            for batch in epoch(running, checkpoints=checkpoints):
                running.step(batch)
                checkpoints._in_memory.wait()
                if running.steps == crash:
                    return None
                count += 1
                numbers.append(number)
        return count, numbers

    run(1, lambda rank: script(5))
    assert run(1, lambda rank: script(None)) == [(9, [0, 0, 0, 1, 1, 1, 2, 2, 2])]


def test_a_variable_of_a_later_loop_continues(tmp_path):
    def script(plan, directory, stop):
        running = start(plan)
        running.shard(net(), sgd, functional.mse_loss)
        for batch in epoch(running, checkpoints=directory):
            running.step(batch)
        count = 0
        for batch in epoch(running, checkpoints=directory):
            running.step(batch)
            count += 1
            pause(running, stop)
        return count

    assert run(1, lambda rank: resumed(script, ("", ""), tmp_path, [5])) == [3]


def test_a_range_that_starts_again_is_refused(tmp_path):
    def script():
        running = scale.start()
        running.shard(net(), sgd, functional.mse_loss)
        checkpoints = Checkpoints(tmp_path, shadow=False)
        batches = epoch(running, epochs=9, checkpoints=checkpoints, every=2)
        for step in range(4):
            running.step(next(batches))
        checkpoints.wait()
        return step

    run(1, lambda rank: script())
    with pytest.raises(AssertionError, match="`step` had reached 2, but its `for` loop has started again"):
        run(1, lambda rank: script())


def test_changed_settings_take_effect(tmp_path):
    def script(stop, rate, decay, period):
        running = scale.start()
        _, optimizer = running.shard(
            net(), lambda params: torch.optim.SGD(params, rate, weight_decay=decay), functional.mse_loss
        )
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, period, 0.5)
        for _ in range(3):
            for batch in epoch(running, checkpoints=tmp_path):
                running.step(batch)
                scheduler.step()
                pause(running, stop)
            if running.steps == stop and not running.skipped:
                break
        return optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["weight_decay"]

    def body(rank):
        assert script(4, 0.8, 0.0, 2) == (0.2, 0.0)
        assert script(5, 0.4, 0.1, 100) == pytest.approx((0.1, 0.1))
        assert script(None, 0.4, 0.1, 100) == pytest.approx((0.1, 0.1))

    run(1, body)


def test_finished_epochs_keep_their_files(tmp_path):
    def script(plan, directory, stop):
        running = start(plan)
        model, _ = running.shard(net(), sgd, functional.mse_loss)
        for number in range(3):
            for batch in epoch(running, checkpoints=directory):
                running.step(batch)
                pause(running, stop)
            leave(running, stop)
            torch.save(whole(model(INPUTS)), directory / f"{number}.pt")
        return [torch.load(directory / f"{number}.pt") for number in range(3)]

    def body(rank):
        save = torch.save
        torch.testing.assert_close(resumed(script, ("", ""), tmp_path / "a", [7]), script("", tmp_path / "b", None))
        running = scale.start()
        running.shard(net(), sgd)
        assert not [*epoch(running, epochs=0, checkpoints=tmp_path / "a")] and running.steps == 9
        assert torch.save is save and not running.skipped

    run(1, body)


def test_finished_epochs_keep_their_records_and_logs(tmp_path):
    """The validation loss depends only on the steps, and is best after the second epoch."""

    def script(plan, directory, stop):
        running, best, log = start(plan), 9.0, None
        running.shard(net(), sgd, functional.mse_loss)
        for number in range(5):
            for batch in epoch(running, checkpoints=directory / "run"):
                running.step(batch)
                pause(running, stop)
            leave(running, None if running.skipped else stop)
            loss = [5.0, 3.0, 4.0, 6.0, 7.0][-(-running.steps // 3) - 1]
            with open(directory / "rows", "a") as rows:
                print(number, loss, file=rows)
            log = log or open(directory / "open log", "w", buffering=1)  # noqa: SIM115
            print(number, file=log)
            if loss < best:
                best = loss
                (directory / "best").write_text(f"{number} {loss}")
                numpy.savez(directory / "best.npz", loss=loss)
                (directory / "new").write_text(f"{number}")
                os.replace(directory / "new", directory / "replaced")
        texts = [(directory / name).read_text() for name in ("rows", "best", "replaced")]
        logged = sorted(set((directory / "open log").read_text().split()))
        return *texts, logged, numpy.load(directory / "best.npz")["loss"].item()

    def body(rank):
        wanted = script("", tmp_path / "whole", None)
        assert resumed(script, ("", ""), tmp_path / "resumed", [10]) == wanted and wanted[1] == "1 3.0"

    run(1, body)


@pytest.mark.parametrize(("plans", "kind"), [(("dp=2", "dp=2"), list), (("zero=2", "zero=2"), deque)])
def test_gathered_weights_and_lists_of_them_resume(tmp_path, plans, kind):
    def script(plan, directory, stop):
        running, average, series = start(plan), None, kind()
        model, _ = running.shard(net(), sgd, functional.mse_loss)
        for _ in range(4):
            for batch in epoch(running, checkpoints=directory):
                running.step(batch)
                pause(running, stop)
            leave(running, None if running.skipped else stop)
            weights = {name: whole(each).clone() for name, each in model.state_dict().items()}
            average = weights if average is None else {name: average[name].lerp(weights[name], 0.5) for name in weights}
            series.append(weights)
        return [average, *series]

    def body(rank):
        wanted = script(plans[0], tmp_path / "whole", None)
        torch.testing.assert_close(resumed(script, plans, tmp_path / "resumed", [7]), wanted)

    run(2, body)


class Slotted:
    __slots__ = ("calls",)

    def __init__(self):
        self.calls = 0


class Rotary(torch.nn.Module):
    """It caches a table that grows, together with its length."""

    def __init__(self, width):
        super().__init__()
        self.length, self._table, self.width = 0, None, width

    def grow(self, length):
        if length > self.length:
            self.length, self._table = length, torch.zeros(length, self.width)
        return len(self._table[:length])


def counter():
    calls = 0

    def count():
        nonlocal calls
        calls += 1
        return calls

    return count


def test_state_continues_wherever_python_keeps_it(tmp_path, monkeypatch):
    (tmp_path / "helpers").mkdir()
    (tmp_path / "helpers/ramps.py").write_text(
        "_calls = 0\ndef tick():\n    global _calls\n    _calls += 1\n    return _calls\n"
    )
    monkeypatch.syspath_prepend(tmp_path)

    def script(directory, stop):
        class Shared:
            calls = 0

        def remember(seen=[]):  # noqa: B006 - the default is the state under test
            seen.append(0)
            return len(seen)

        globals()["helpers"] = __import__("helpers.ramps")
        running, slotted, closure, numbers, late = scale.start(), Slotted(), counter(), itertools.count(1), Callback()
        deep, caches = {"a": {"b": {"c": {"d": {"calls": 0}}}}}, [Rotary(1), Rotary(1 << 20)]
        running.shard(net(), sgd, functional.mse_loss)
        for batch in epoch(running, epochs=2, checkpoints=directory):
            running.step(batch)
            slotted.calls, Shared.calls, late.more = slotted.calls + 1, Shared.calls + 1, getattr(late, "more", 0) + 1
            deep["a"]["b"]["c"]["d"]["calls"] += 1
            found = [slotted.calls, Shared.calls, late.more, deep["a"]["b"]["c"]["d"]["calls"], closure()]
            found += [
                next(numbers),
                remember(),
                globals()["helpers"].ramps.tick(),
                *(3 * each.grow(2) for each in caches),
            ]
            pause(running, stop)
        return found

    run(1, lambda rank: script(tmp_path / "run", 4))
    assert run(1, lambda rank: script(tmp_path / "run", None)) == [[6] * 10]


def test_an_iterator_that_starts_again_is_named_and_a_progress_bar_counts_on(tmp_path):
    from tqdm import tqdm

    def script(plan, directory, stop):
        running, others, indices = start(plan), itertools.cycle(range(9)), []
        running.shard(net(), sgd, functional.mse_loss)
        for index, batch in enumerate(tqdm(epoch(running, checkpoints=directory)), 10):
            running.step(batch)
            next(others)
            indices.append(index)
            pause(running, stop)
        return indices

    def body(rank):
        with pytest.warns(UserWarning, match="starts again with others"):
            assert resumed(script, ("", ""), tmp_path, [2]) == [10, 11, 12]

    run(1, body)


class Patience:
    def __init__(self):
        self.best, self.bad = float("inf"), 0

    def is_over(self, loss):
        self.best, self.bad = (loss, 0) if loss < self.best else (self.best, self.bad + 1)
        return self.bad >= 2


def one_epoch(running, directory, stop):
    total, losses = 0.0, []
    for index, batch in enumerate(epoch(running, checkpoints=directory)):
        loss = running.step(batch)
        total += loss.item()
        losses.append(loss.item())
        pause(running, stop)
    if not running.skipped:
        leave(running, stop)
    return [total / (index + 1), sum(losses) / len(losses), loss.item()]


def stopping_early(plan, directory, stop, log):
    """The validation loss depends only on the steps. It improves until epoch 5, twice at the last chance."""
    running, patience, best, best_epoch, history, kept = scale.start(plan), Patience(), 9.0, 0, [], None
    running.shard(net(), sgd, functional.mse_loss)
    for number in range(10):
        log.append(one_epoch(running, directory / "run", stop))
        history.append(loss := [5.0, 6.0, 4.0, 4.5, 3.0, 2.0, 2.5, 2.6][-(-running.steps // 3) - 1])
        if loss < best:
            best, best_epoch, old, kept = loss, number, kept, f"{directory}/best {number} of rank {dist.get_rank()}"
            torch.save(running.steps, kept + ".part")
            os.replace(kept + ".part", kept)
            shutil.copy(kept, directory / f"copy {dist.get_rank()}")
            if old:
                os.remove(old)
        if patience.is_over(loss) or number - best_epoch >= 2:
            break
    return number, best_epoch, history, torch.load(directory / "copy 0")


@pytest.mark.parametrize("stop", [10, 18, 20])
def test_epoch_averages_and_early_stopping_resume(tmp_path, stop):
    def body(rank):
        wanted_log, log = [], []
        wanted = stopping_early("", tmp_path / "whole", None, wanted_log)
        with pytest.raises(Crash):
            stopping_early("", tmp_path / "resumed", stop, [])
        assert stopping_early("", tmp_path / "resumed", None, log) == wanted
        assert wanted[:2] == (7, 5)
        torch.testing.assert_close(log, wanted_log)

    run(1, body)


def test_a_value_that_is_computed_from_a_changed_argument_is_new_at_once(tmp_path):
    def script(stop, args):
        running, weights, best = scale.start(), [], 9.0
        model, _ = running.shard(net(), sgd, functional.mse_loss)
        for number in range(3):
            weight = args.beta * number
            for batch in epoch(running, checkpoints=tmp_path):
                running.step(batch)
                weights.append(weight)
                pause(running, stop)
            if running.steps == stop:
                break
            if (loss := model(INPUTS).sum().item() * 0 + running.steps) < best - args.beta:
                best = loss
        return weights, best

    run(1, lambda rank: script(4, Namespace(beta=1)))
    assert run(1, lambda rank: script(None, Namespace(beta=2))) == [([0, 0, 0, 1, 2, 2, 4, 4, 4], 3)]


def test_totals_that_the_ranks_combine_are_refused_on_other_ranks(tmp_path):
    def combining(stop):
        running, samples = scale.start(), 0
        running.shard(net(), sgd, functional.mse_loss)
        for batch in epoch(running, checkpoints=tmp_path / "combined"):
            running.step(batch)
            samples += len(batch[0])
            pause(running, stop)
        totals = torch.tensor([samples])
        dist.all_reduce(totals)
        return totals.item()

    def gathering(stop):
        running, samples = scale.start(), 0
        running.shard(net(), sgd, functional.mse_loss)
        for batch in epoch(running, checkpoints=tmp_path / "gathered"):
            running.step(batch)
            samples += sum(running.gather(len(batch[0])))
            pause(running, stop)
        return samples

    def resized(rank):
        with pytest.raises(scale.PlanError, match="each of the 2 ranks .* has its own `samples`"):
            combining(None)
        assert gathering(None) == 12

    run(2, lambda rank: (combining(2), gathering(2)))
    run(1, resized)
    assert run(2, lambda rank: combining(None)) == [12, 12]


def creating(plan, directory, stop):
    """The loops create a meter, and the variable with the best weights."""
    running, meters, outputs_seen = scale.start(plan), defaultdict(Callback), []
    model, _ = running.shard(net(), sgd, functional.mse_loss)
    for number in range(3):
        for batch in epoch(running, checkpoints=directory):
            outputs_seen.append(running.step(batch).repeat(2))
            meters["loss"].calls += 1
            pause(running, stop)
        leave(running, stop)
        if number == 0:
            best = copy.deepcopy(model.state_dict())
    model.load_state_dict(best)
    return outputs(model), meters["loss"].calls, torch.cat(outputs_seen)


def test_best_weights_meters_and_tensors_that_the_loops_create_continue(tmp_path):
    def body(rank):
        torch.testing.assert_close(resumed(creating, ("dp=2", "zero=3"), tmp_path, [2, 7]), creating("dp=2", None, None))

    run(2, body)


def averaging(plan, directory, stop):
    """It starts an average after a warm-up, keeps its best model, and computes a metric from each epoch's results."""
    running, average, metrics = scale.start(plan), None, []
    model, _ = running.shard(net(), sgd, functional.mse_loss)
    for number in range(3):
        results = []
        for batch in epoch(running, checkpoints=directory):
            results.append(running.step(batch).repeat(2))
            if running.steps == 4:
                average = copy.deepcopy(model).eval().requires_grad_(False)
            for mean, param in zip(average.parameters(), model.parameters(), strict=True) if average else ():
                mean.lerp_(param.detach(), 0.3)
            if running.steps == 1:
                best = copy.deepcopy(model)
            pause(running, stop)
        leave(running, stop)
        metrics.append(torch.cat(results).sum().item() + number)
    return average.training, outputs(average, best), metrics


def test_models_that_the_loops_copy_and_the_results_of_an_epoch_continue(tmp_path):
    def body(rank):
        torch.testing.assert_close(
            resumed(averaging, ("dp=2", "dp=2"), tmp_path, [6, 8]), averaging("dp=2", None, None)
        )

    run(2, body)
