"""The values and arguments that the probe records for `ff job results` and the charts."""

import os
import subprocess
import sys

import probed
import pytest
import torch
from test_probe import ranks, train, trainable  # noqa: F401


def test_tensorboard_scalars_are_exact_distinct_and_limited(ranks, tmp_path):  # noqa: F811
    board = pytest.importorskip("torch.utils.tensorboard")

    def program():
        with board.SummaryWriter(tmp_path / "board") as writer:
            for step in range(1000):
                writer.add_scalar("loss", {0: float("nan"), 777: -1}.get(step, step % 500), step)
            writer.add_scalars("pair", {"a": 1, "b": 2})
            writer.add_text("text", "no scalar")
            for layer in range(40):
                writer.add_scalar(f"{'é' * 30}/{layer}/{'x' * 30}", layer)
            writer.add_scalar("reward", 3)
            writer.add_scalar("val/<b>acc</b>", 0.5, new_style=True)

    ranks(program)
    values = probed.values(tmp_path)
    assert values["loss"][-3:] == [-1, 499, 499] and values["reward"] == [3] and len(values) == 18
    assert "omitted metrics" in dict(probed.tracks(tmp_path))
    assert [values[name] for name in ("pair/a", "pair/b", "val/<b>acc</b>")] == [[1], [2], [0.5]]


@pytest.mark.parametrize("package", ["torch.utils.tensorboard", pytest.param("tensorboardX", marks=pytest.mark.slow)])
def test_a_metric_has_its_whole_name_and_the_steps_of_its_extremes(ranks, tmp_path, package):  # noqa: F811
    board, name = pytest.importorskip(package), "validation/" + "é" * 40 + "/loss"

    def program():
        model, optimizer = trainable()
        with board.SummaryWriter(str(tmp_path / "board")) as writer:
            for step in range(1, 301):
                model(torch.ones(4)).sum().backward()
                optimizer.step()
                writer.add_scalar(name, max(1, abs(step - 100)), step)

    ranks(program)
    assert probed.points(tmp_path)[name][-3:] == [(1, 99), (200, 300), (200, 300)]


def test_writers_that_share_a_tag_have_their_own_metrics_also_without_training(ranks, tmp_path):  # noqa: F811
    board = pytest.importorskip("torch.utils.tensorboard")

    def program():
        os.environ["FIREFLY_JOB_ID"] = "1"
        for step, directory in enumerate(["fold-1/val", "fold-1/train", "fold-2/train", "fold-2/val"], 1):
            with board.SummaryWriter(tmp_path / "board" / directory) as writer:
                writer.add_scalar("loss", 10 * step, step)
        with board.SummaryWriter(tmp_path / "board/fold-1/train") as writer:
            writer.add_hparams({"lr": 1}, {"loss": 20})

    ranks(program)
    first = {name: points[0] for name, points in probed.points(tmp_path).items()}
    assert first == {"val/loss": (10, 1), "loss": (20, 2), "fold-2/train/loss": (30, 3), "fold-2/val/loss": (40, 4)}
    assert "arguments" in dict(probed.tracks(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("module", ["tensorboardX.writer", "transformers.trainer_callback", "transformers.trainer"])
def test_a_module_that_is_the_first_to_import_torch_gets_its_hooks(tmp_path, module):
    pytest.importorskip(module.split(".")[0])
    code = f"""import {module} as module, operator, torch
from _firefly_probe import hooks, patching
assert all(patching.is_wrapped(operator.attrgetter(path)(module)) for path in hooks.HOOKS[module.__name__])"""
    subprocess.run([sys.executable, "-c", code], env=probed.environment(tmp_path), check=True, timeout=300)


def test_each_optimizer_with_a_backward_pass_has_its_own_loss(ranks, tmp_path):  # noqa: F811
    def program():
        pairs = {1: trainable(), 10: trainable()}
        for _ in range(3):
            for loss, (model, optimizer) in pairs.items():
                (model(torch.ones(4)).sum() * 0 + loss).backward()
                optimizer.step()
        probed.status()

    ranks(program)
    values = probed.values(tmp_path)
    assert (set(values["backward loss"]), set(values["backward loss 2"])) == ({1}, {10})


@pytest.mark.parametrize(("package", "is_recorded"), [("ray", False), ("own", True)])
def test_the_options_of_a_ray_worker_are_not_recorded(ranks, tmp_path, package, is_recorded):  # noqa: F811
    def program():
        os.environ.update(FIREFLY_JOB_ID="1")
        sys.argv = [f"/venv/{package}/_private/workers/default_worker.py", "--node-manager-port=1"]
        train(*trainable())

    ranks(program)
    assert ("arguments" in dict(probed.tracks(tmp_path))) == is_recorded


def test_arguments_are_recorded_without_secrets(ranks, tmp_path):  # noqa: F811
    def program():
        os.environ.update(FIREFLY_JOB_ID="1", FIREFLY_SECRET_ENV="OWN", OWN="hidden-1")
        sys.argv = ["/a/t.py", "--max-tokens", "5", "--hf-token", "hidden-2", "api_key=3", "xhidden-1", "s3://a:b@c/d"]
        sys.argv += ["--use-token", "--lr=1", '{"a": 1, "key": "4"}', "http://h/x?sig=5", "a\nb"]
        train(*trainable())

    ranks(program)
    expected = "t.py --max-tokens 5 --hf-token *** api_key=*** *** s3://***@c/d"
    expected += r' --use-token --lr=1 {"a": 1, "key":*** http://h/x?*** a\nb'
    assert " ".join(dict(probed.tracks(tmp_path))["arguments"]) == expected
