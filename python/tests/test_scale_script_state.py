"""A resumed script without `also=`: its containers, best weights, settings, counts and files. The oracle is plain torch."""

import copy
from collections import Counter, deque
from contextlib import suppress

import numpy
import pytest
import torch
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


def test_a_flag_that_starts_again_is_named_and_a_credential_is_not_saved(tmp_path):
    def script(plan, directory, stop):
        running, warm, _quiet, token = start(plan), True, True, None
        running.shard(net(), sgd, functional.mse_loss)
        for batch in epoch(running, checkpoints=directory):
            running.step(batch)
            warm, _quiet, token = False, False, "secret" * 5
            pause(running, stop)
        return warm, _quiet, token

    def body(rank):
        with pytest.warns(UserWarning, match="starts again with warm, which had changed"):
            resumed(script, ("", ""), tmp_path, [2])

    run(1, body)
    assert not any(b"secret" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())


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
