"""torchtitan's Llama 3 with FSDP, pipeline and tensor parallelism, and its distributed checkpoints."""

import json
import random

import torch
from comparison import CHECKPOINT_STEP, RANKS, STEPS, compare
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.nn.attention import SDPBackend
from torchtitan.config import ConfigManager
from torchtitan.models import llama3
from torchtitan.models.attention import ScaledDotProductAttentionWrapper
from torchtitan.train import Trainer

VOCABULARY = 32
CONFIGURATIONS = {
    "fsdp": [f"--parallelism.data_parallel_shard_degree={RANKS}"],
    "pp": [f"--parallelism.pipeline_parallel_degree={RANKS}", "--parallelism.pipeline_parallel_schedule=1F1B"],
    "tp": [f"--parallelism.tensor_parallel_degree={RANKS}"],
}


def write_tokenizer_and_data(directory):
    tokenizer = Tokenizer(models.WordLevel({str(token): token for token in range(VOCABULARY)}, unk_token="0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    (directory / "tokenizer").mkdir()
    tokenizer.save(str(directory / "tokenizer/tokenizer.json"))
    generator = random.Random(0)
    texts = [" ".join(str(generator.randrange(VOCABULARY)) for _ in range(20)) for _ in range(32)]
    (directory / "data").mkdir()
    (directory / "data/train.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


def rms_norm(self, inputs):
    return inputs * torch.rsqrt(inputs.square().mean(-1, keepdim=True) + self.eps) * self.weight


def train(parallelism, directory, resume):
    arguments = [
        *parallelism,
        f"--job.dump_folder={directory}",
        "--model.name=llama3",
        "--model.flavor=tiny",
        f"--model.hf_assets_path={directory.parents[1] / 'tokenizer'}",
        "--training.dataset=c4_test",
        f"--training.dataset_path={directory.parents[1] / 'data'}",
        f"--training.steps={STEPS}",
        "--training.seq_len=8",
        "--training.local_batch_size=2",
        "--training.mixed_precision_param=float32",
        "--optimizer.implementation=for-loop",
        "--lr_scheduler.warmup_steps=1",
        "--activation_checkpoint.mode=none",
        "--metrics.log_freq=1",
        "--debug.seed=0",
        "--checkpoint.enable",
        f"--checkpoint.interval={CHECKPOINT_STEP}",
        f"--checkpoint.load_step={CHECKPOINT_STEP if resume else -1}",
    ]
    trainer = Trainer(ConfigManager().parse_args(arguments))
    losses = []
    trainer.metrics_processor.log = lambda _step, loss, *_, **__: losses.append(loss)
    trainer.train()
    trainer.close()
    return losses


def test_torchtitan(tmp_path, monkeypatch):
    write_tokenizer_and_data(tmp_path)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    tiny = llama3.TransformerModelArgs(dim=16, n_layers=2, n_heads=2, vocab_size=VOCABULARY, multiple_of=16)
    monkeypatch.setitem(llama3.llama3_args, "tiny", tiny)
    # The stand-in has no fused kernels.
    monkeypatch.setattr(ScaledDotProductAttentionWrapper, "sdpa_backends", [SDPBackend.MATH])
    monkeypatch.setattr(torch.nn.RMSNorm, "forward", rms_norm)
    compare(train, CONFIGURATIONS, tmp_path)
