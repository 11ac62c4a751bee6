"""The reference trainers run as their pages say."""

import contextlib
import io
import runpy
import sys

import pytest
import torch._dynamo  # DDP imports it at its first use, which is slow: once here instead of in every rank  # noqa: F401
from firefly.examples.trainer import curve
from harness import run


def trained(module, *options):
    """Returns a function that runs an example and returns its output."""

    def train(rank):
        sys.argv = ["trainer", *options]
        output = io.StringIO()
        with contextlib.redirect_stdout(output):
            runpy.run_module(f"firefly.examples.{module}", run_name="__main__")
        return output.getvalue()

    return train


@pytest.mark.parametrize("module, plan", [("gpt", "tp=2"), ("moe", "ep=2"), ("digits", "dp=2")])
def test_a_trainer_learns_on_two_ranks(module, plan):
    output, other = run(2, trained(module, "--plan", plan, "--steps", "4", "--batch", "8"))
    assert "\n4 steps, " in output and "steps" not in other


@pytest.mark.slow
def test_a_trainer_is_bitwise_reproducible_on_one_rank_and_on_two():
    train = trained("digits", "--plan", "reproducible microbatch=8", "--steps", "4", "--batch", "32")
    one, two = run(1, train)[0], run(2, train)[0]
    assert one.rsplit("optimizer: ")[1] == two.rsplit("optimizer: ")[1]


def test_a_curve_is_as_high_as_its_values():
    drawn = curve([3.0, 2.0, 1.0], height=2).splitlines()
    assert [line.rstrip() for line in drawn] == ["   3.000 █▁", "   1.000 ██▁"]
    assert curve([1.0] * 5).count("\n") == 7
