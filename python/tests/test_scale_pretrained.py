"""Hugging Face directories into and out of sharded models, compared with transformers and PEFT themselves."""

import json
import os
import shutil
from functools import partial
from pathlib import Path

import harness
import peft
import pytest
import torch
import torch.distributed as dist
import transformers as hf
from firefly import scale
from firefly.checkpoint import CheckpointError, import_safetensors
from firefly.checkpoint.ranks import Ranks
from firefly.scale import export, pretrained  # noqa: F401 - imported once, not in each rank
from firefly.scale.gather import FullTensors
from firefly.scale.memory import parameter_bytes
from peak import peak
from safetensors.torch import load_file, save_file
from scale_compare import sgd
from scale_families import FAMILIES, make, samples
from torch.utils.data import default_collate

TIED = "Llama, tied, one KV head"
hf.logging.disable_progress_bar()
# One rank writes files while the others wait, and a test runs many cases. Both are slow on a busy machine.
run = partial(harness.run, timeout=300, watchdog=900)


def on_rank_0(function):
    if dist.get_rank() == 0:
        function()
    dist.barrier()


def publish(family, directory, dtype=torch.bfloat16, shard_size=4000, **changes):
    """Saves a model whose every parameter differs from a fresh one, by default in several files."""

    def save():
        model = make(family, **changes)
        for param in model.parameters():
            param.data.add_(torch.randn_like(param), alpha=0.05)
        model.to(dtype).save_pretrained(directory, max_shard_size=shard_size)

    on_rank_0(save)
    return directory


def load(family, directory):
    model, report = FAMILIES[family][0].from_pretrained(directory, dtype=torch.float32, output_loading_info=True)
    assert not any(report.values()), report
    return model


def empty(family, **changes):
    with torch.device("meta"):
        return make(family, **changes)


def assert_same(model, reference):
    full = FullTensors(model, Ranks(None))
    found = full.gather(full.meta)
    if dist.get_rank() == 0:
        torch.testing.assert_close(found, dict(reference.state_dict()), rtol=0, atol=0)


def stored_names(directory):
    return sorted(name for file in directory.glob("*.safetensors") for name in load_file(file))


def contents(directory):
    return {file: file.is_file() and file.read_bytes() for file in directory.rglob("*")}


def train_step(training, family):
    return training.step(next(training.batches(samples(family), 8, shuffle=False))).item()


def round_trip(family, plan, directory):
    source = publish(family, directory / "source")
    training = scale.start(plan)
    model, _ = training.shard(empty(family), sgd, pretrained=source)
    reference = load(family, source)
    assert_same(model, reference)
    # The loss also covers the buffers that files lack, such as rotary frequencies.
    expected = reference(**default_collate(samples(family)[:8])).loss.item()
    assert train_step(training, family) == pytest.approx(expected, rel=1e-5)
    training.save_pretrained(directory / "result", max_file_bytes=8000)
    assert_same(model, load(family, directory / "result"))
    assert stored_names(directory / "result") == stored_names(source)


def cases(*pairs):
    """Returns a function that runs several round trips on one set of ranks."""

    def body(directory):
        for number, (family, plan) in enumerate(pairs):
            try:
                round_trip(family, plan, directory / str(number))
            except Exception as error:
                raise AssertionError(f"{family} under {plan}") from error

    return body


def test_tied_renamed_and_fused_tensors_load_and_save(tmp_path):
    body = cases((TIED, "pp=2"), ("Mixtral", "zero=3"), ("Qwen3-MoE", "ep=2"), ("ViT", "dp=2"), ("GPT-2", "tp=2"))
    run(2, lambda rank: body(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("plan", ["dp=2", "zero=1", "zero=3", "tp=2", "pp=2"])
def test_every_family_loads_and_saves(plan, tmp_path):
    body = cases(*((family, plan) for family in FAMILIES))
    run(2, lambda rank: body(tmp_path))


@pytest.mark.slow
def test_combined_plans_load_and_save(tmp_path):
    plans = ["zero=3 tp=2", "tp=2 pp=2", "zero=3 pp=2", "zero=3 copies=2", "cp=2 zero=3 offload recompute"]
    body = cases(*((TIED, plan) for plan in plans), ("DeepSeek-V3", "ep=2 zero=3"))
    run(4, lambda rank: body(tmp_path))


def with_lora(model, **options):
    return peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["q_proj", "down_proj"], **options))


@pytest.mark.parametrize(
    "plan", ["pp=2", *(pytest.param(p, marks=pytest.mark.slow) for p in ("dp=2", "zero=3", "tp=2"))]
)
def test_lora_adapters_are_saved_for_peft(plan, tmp_path):
    def body(rank):
        source = publish(TIED, tmp_path / "source")
        training = scale.start(plan)
        model, _ = training.shard(with_lora(empty(TIED), modules_to_save=["norm"]), sgd, pretrained=source)
        expected = load(TIED, source)(**default_collate(samples(TIED)[:8])).loss.item()
        assert train_step(training, TIED) == pytest.approx(expected, rel=1e-5)
        training.save_pretrained(tmp_path / "adapter")
        assert_same(model, peft.PeftModel.from_pretrained(load(TIED, source), tmp_path / "adapter"))
        assert all(value.any() for value in load_file(tmp_path / "adapter/adapter_model.safetensors").values())
        config = json.loads((tmp_path / "adapter/adapter_config.json").read_text())
        assert config["base_model_name_or_path"] == str(source)

    run(2, body)


def misalign(file):
    """Lengthens the header by one byte."""
    content = file.read_bytes()
    end = 8 + int.from_bytes(content[:8], "little")
    file.write_bytes((end - 7).to_bytes(8, "little") + content[8:end] + b" " + content[end:])


def test_import_safetensors_loads_what_save_pretrained_wrote(tmp_path):
    def body(rank):
        for number, (family, plan) in enumerate([(TIED, "dp=2"), (TIED, "pp=2"), ("Mixtral", "zero=3")]):
            source = publish(family, tmp_path / str(number))
            reference, files = load(family, source), sorted(source.glob("*.safetensors"))
            dist.barrier()
            on_rank_0(lambda file=files[0]: misalign(file))
            model, _ = scale.start(plan).shard(empty(family), sgd)
            import_safetensors(files, model)
            assert_same(model, reference)

    run(2, body)


def test_a_new_task_head_is_initialised_with_a_warning(tmp_path, caplog):
    def body(rank):
        source = publish("Llama", tmp_path, torch.float32)
        with torch.device("meta"):
            classifier = hf.LlamaForSequenceClassification(hf.AutoConfig.from_pretrained(source))
        model, _ = scale.start().shard(classifier, sgd, pretrained=source)
        assert_same(model.model, load("Llama", source).model)
        assert 0.05 < model.score.weight.std() < 0.5
        assert "newly initialised: score.weight" in caplog.text and "not used: lm_head.weight" in caplog.text

    run(1, body)


def test_bad_directories_are_rejected_on_every_rank(tmp_path):
    def body(rank):
        good, single = publish("Llama", tmp_path / "good"), publish("Mixtral", tmp_path / "single", shard_size="1GB")
        second = sorted(good.glob("*.safetensors"))[1].name

        def refused(message, directory, model=None):
            model = empty("Llama") if model is None else model
            with pytest.raises(CheckpointError, match=message):
                scale.start("zero=3").shard(model, sgd, pretrained=directory)
            assert all(type(param) is torch.nn.Parameter and param.is_meta for param in model.parameters())

        def damaged(change, source=good):
            """Only rank 1 sees the damage."""
            copy = Path(shutil.copytree(source, tmp_path / f"copy{rank}", dirs_exist_ok=True))
            if rank == 1:
                change(copy)
            return copy

        def drop_expert(directory):
            tensors = load_file(single / "model.safetensors")
            del tensors["model.layers.1.block_sparse_moe.experts.2.w3.weight"]
            save_file(tensors, directory / "model.safetensors")

        refused(f"{second}: the file is missing", damaged(lambda copy: (copy / second).unlink()))
        refused(
            f"{second}: it is truncated",
            damaged(lambda copy: os.truncate(copy / second, os.path.getsize(good / second) - 1)),
        )
        refused("has no config.json", damaged(lambda copy: (copy / "config.json").unlink()))
        refused("neither model.safetensors nor", damaged(lambda copy: next(copy.glob("*.index.json")).unlink()))
        refused("layers.1.mlp.experts.gate_up_proj", damaged(drop_expert, single), empty("Mixtral"))
        refused("is not a directory", tmp_path / "nowhere")
        refused("config.json describes the architecture mixtral, not llama", single)
        refused(r"gate_proj.weight is bfloat16\[24, 16\] in the files", good, empty("Llama", intermediate_size=8))
        refused("it has no model.layers.2", good, empty("Llama", num_hidden_layers=3))
        refused("the model has no model.layers.1", good, empty("Llama", num_hidden_layers=1))
        refused("ties model.embed_tokens.weight and lm_head.weight", good, empty("Llama", tie_word_embeddings=True))
        refused("it has no lm_head.weight", publish(TIED, tmp_path / "tied"), empty(TIED, tie_word_embeddings=False))
        refused("only plain LoRA", good, with_lora(empty("Llama"), init_lora_weights="orthogonal"))
        scale.start("zero=3").shard(empty("Llama"), sgd, pretrained=good)

    run(2, body)


def test_a_failed_save_leaves_the_directory_as_it_was(tmp_path, monkeypatch):
    def body(rank):
        directory, other = publish("Llama", tmp_path / "llama"), publish("GPT-2", tmp_path / "gpt2")
        before = contents(tmp_path)
        training = scale.start("zero=3")
        model, _ = training.shard(make("Llama"), sgd)

        def refused(message, target):
            with pytest.raises((CheckpointError, OSError), match=message):
                training.save_pretrained(target)
            dist.barrier()
            assert contents(tmp_path) == before
            dist.barrier()

        def disk_full(path):
            raise OSError("No space left on device")

        refused("config.json belongs to a different model", other)
        with monkeypatch.context() as patch:
            patch.setattr(model.config, "vocab_size", 48)
            refused(r"embed_tokens.weight has the shape \[47, 16\]", directory)
        with monkeypatch.context() as patch:
            patch.setattr(model.config, "tie_word_embeddings", True)
            refused("ties lm_head.weight", directory)
        with monkeypatch.context() as patch:
            patch.setattr(export, "_sync", disk_full)
            refused("No space left", directory)
        training.save_pretrained(directory, dtype=torch.bfloat16)
        assert [file.name for file in directory.glob("model*")] == ["model.safetensors"]
        assert hf.LlamaForCausalLM.from_pretrained(directory).dtype == torch.bfloat16

    run(2, body)


def loading_peak(build, source):
    """Returns a rank's peak memory while loading under zero=3, divided by its shard plus the largest layer."""
    with torch.device("meta"):
        model = build()
    layers = [parameter_bytes([layer]) for layer in model.model.layers]
    largest = max(*layers, parameter_bytes([model]) - sum(layers))
    training = scale.start("zero=3")
    used = peak(lambda: training.shard(model, sgd, pretrained=source))
    return used / (parameter_bytes([model]) + largest)


@pytest.mark.parametrize("family", ["Llama", pytest.param("Mixtral", marks=pytest.mark.slow)])
def test_loading_needs_one_shard_and_one_layer(family, tmp_path):
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 6, "vocab_size": 512}

    def body(rank):
        ratio = loading_peak(lambda: make(family, **sizes), publish(family, tmp_path, shard_size="1GB", **sizes))
        # The control: the same measurement notices a rank that holds the full model.
        return ratio, peak(lambda: make(family, **sizes)) / parameter_bytes([make(family, **sizes)])

    for ratio, control in run(2, body):
        print(f"{family}: peak / (shard + largest layer) = {ratio:.3f}")
        assert 0.7 < ratio < 1.1 and control >= 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["distilbert/distilgpt2", "HuggingFaceTB/SmolLM2-135M-Instruct"])
def test_a_hub_model_loads_by_name(name):
    def build():
        return hf.AutoModelForCausalLM.from_config(hf.AutoConfig.from_pretrained(name), dtype=torch.float32)

    def body(rank):
        if "SmolLM2" in name:
            ratio = loading_peak(build, name)
            print(f"{name}: peak / (shard + largest layer) = {ratio:.3f}", flush=True)
            assert ratio < 1.1
        with torch.device("meta"):
            model = build()
        model, _ = scale.start("zero=3").shard(model, sgd, pretrained=name)
        reference = hf.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        tokens = torch.arange(100, 108)[None]
        with torch.no_grad():
            torch.testing.assert_close(model.eval()(tokens).logits, reference(tokens).logits, rtol=1e-4, atol=1e-4)
        assert model.generation_config.eos_token_id == reference.generation_config.eos_token_id

    run(2, body)
