"""Gathered results, throughput, MFU, metric writers and logging."""

import itertools
import json
import logging
import sys

import pytest
import torch
from firefly import scale
from firefly._logging import get_logger
from firefly.scale import tracker
from firefly.scale.check import simulate
from firefly.scale.flops import count_tokens, transformer_cost
from harness import run
from scale_compare import sgd
from scale_families import make, samples
from torch.utils.flop_counter import FlopCounterMode


@pytest.mark.parametrize("plan", ["dp=2", "tp=2"])
def test_gathered_results_have_each_sample_once_and_in_order(plan):
    def body(rank):
        training, found = scale.start(plan), []
        with torch.no_grad():
            for batch in training.batches(range(11), 5, shuffle=False):
                results = training.gather({"pair": (batch, [str(n) for n in batch.tolist()]), "sum": batch.sum()})
                assert results["pair"][1] == [str(n) for n in results["pair"][0].tolist()]
                assert results["sum"].sum() == results["pair"][0].sum()
                found += results["pair"][0].tolist()
        return found

    assert run(2, body) == [list(range(11))] * 2


def test_results_of_different_lengths_need_a_padding_value():
    def body(rank):
        training, tokens = scale.start(), torch.ones(1 + rank, 2 - rank, dtype=torch.long)
        with pytest.raises(ValueError, match=r"shapes \[\(2,\), \(1,\)\]; pass `pad=`"):
            training.gather(tokens)
        return training.gather(tokens, pad=-100).tolist()

    assert run(2, body) == [[[1, 1], [1, -100], [1, -100]]] * 2


def test_the_estimated_operations_match_the_count_of_torch():
    def body(rank):
        scale.start()
        ids = torch.ones(3, 8, dtype=torch.long)
        for family in ("Llama, tied, one KV head", "GPT-2", "Mixtral", "DeepSeek-V3"):
            model = make(family, attn_implementation="eager", experts_implementation="eager")
            with FlopCounterMode(display=False) as counter:
                model(input_ids=ids, labels=ids).loss.backward()
            cost, (tokens, pairs) = transformer_cost([model]), count_tokens({"input_ids": ids})
            assert tokens * cost.per_token + pairs * cost.per_pair == pytest.approx(counter.get_total_flops(), 0.01)
        with pytest.raises(ValueError, match="T5ForConditionalGeneration.*flops_per_token"):
            transformer_cost([make("T5")])

    run(1, body)
    packed = {"input_ids": torch.ones(1, 5, dtype=torch.long), "position_ids": torch.tensor([[0, 1, 2, 0, 1]])}
    assert count_tokens(packed) == (5, 3**2 + 2**2)


def test_throughput_and_mfu_cover_the_global_batch_under_every_plan(monkeypatch):
    # Each report then covers one second.
    monkeypatch.setattr(tracker, "perf_counter", itertools.count().__next__)
    data = [sample | {"labels": sample["input_ids"]} for sample in samples("Llama")]
    lengths = [int(sample["attention_mask"].sum()) for sample in data[8:]]

    def body(rank):
        for plan in ("zero=3", "pp=2", "reproducible zero=3 microbatch=3"):
            training, written = scale.start(plan), []
            cost = transformer_cost([make("Llama")])
            flops = sum(length * cost.per_token + length**2 * cost.per_pair for length in lengths)
            training.shard(make("Llama"), sgd)
            metrics = scale.Tracker(training, lambda *report, to=written: to.append(report), every=2, peak_flops=1e6)
            for batch in training.batches(data, 8, shuffle=False):
                training.step(batch)
                metrics.step(batch, value=torch.tensor(training.steps + 1.0))
            metrics.log(accuracy=0.5)
            expected = {"value": 1.5, "samples_per_second": 8, "tokens_per_second": sum(lengths), "mfu": flops / 2e6}
            assert written == ([] if rank else [(2, pytest.approx(expected)), (2, {"accuracy": 0.5})]), plan

    run(2, body)


DRY_RUN = """
import torch
from firefly import scale
from scale_families import make, samples

run = scale.start()
with torch.device("meta"):
    model = make("Llama")
run.shard(model, torch.optim.SGD, pretrained="/not/read")
tracker = scale.Tracker(run, lambda *report: 1 / 0, every=1, peak_flops=1e9)
for batch in run.batches(samples("Llama"), 8):
    assert len(run.gather(batch["labels"])) == 8
    tracker.step(batch, loss=run.step(batch))
"""


@pytest.mark.slow
def test_a_dry_run_reads_no_weights_and_writes_no_metrics(tmp_path):
    (script := tmp_path / "train.py").write_text(DRY_RUN)
    assert run(1, lambda rank: bool(simulate(str(script), [], "dp=2 zero=3", None).memory), init=False) == [True]


@pytest.mark.slow
def test_tensorboard_shows_the_steps_of_a_resumed_run_once(tmp_path):
    reader = pytest.importorskip(
        "tensorboard.backend.event_processing.event_accumulator", reason="TensorBoard NOT TESTED"
    )

    def body(rank):
        for attempt, steps in enumerate([(1, 2, 3), (2, 3, 4)]):
            writer = scale.TensorBoard(tmp_path)
            for step in steps:
                writer(step, {"loss": attempt})

    run(1, body)
    events = reader.EventAccumulator(str(tmp_path)).Reload().Scalars("loss")
    assert [(event.step, event.value) for event in events] == [(1, 0), (2, 1), (3, 1), (4, 1)]


@pytest.mark.slow
def test_wandb_accepts_repeated_steps(tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setenv("HOME", str(tmp_path))
    wandb = pytest.importorskip("wandb", reason="Weights & Biases NOT TESTED")

    def body(rank):
        writer = scale.WandB(mode="offline", dir=str(tmp_path))
        for step, loss in ((5, 1.0), (3, 2.0)):
            writer(step, {"loss": loss})
        summary = json.dumps({name: wandb.run.summary[name] for name in ("step", "loss")})
        wandb.teardown()
        return summary

    assert json.loads(run(1, body)[0]) == {"step": 3, "loss": 2.0}


def test_messages_are_visible_by_default_and_follow_the_logging_configuration(capsys, monkeypatch):
    log = get_logger("firefly.scale")
    log.info("by default")
    assert capsys.readouterr().err == "firefly.scale: by default\n"
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler(sys.stderr)])
    log.info("once, in the application's format")
    assert capsys.readouterr().err == "once, in the application's format\n"
    logging.getLogger("firefly").setLevel(logging.WARNING)
    try:
        get_logger("firefly.scale").info("hidden")
    finally:
        logging.getLogger("firefly").setLevel(logging.INFO)
    assert capsys.readouterr().err == ""
