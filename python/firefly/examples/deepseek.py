"""Trains a small DeepSeek-V3 with latent attention, balanced experts and multi-token prediction, and exports it.

    ff run -n 4 -- python -m firefly.examples.deepseek --data mnt/text --checkpoints mnt/run --out mnt/model

Each record of the data is a piece of text, and all have one length. See docs/tutorial-deepseek.md.
"""

import argparse
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from transformers import DeepseekV3Config, DeepseekV3ForCausalLM
from transformers.masking_utils import create_causal_mask
from transformers.models.deepseek_v3.modeling_deepseek_v3 import DeepseekV3DecoderLayer, DeepseekV3RMSNorm

from firefly import scale
from firefly.data import Records

# The values of the DeepSeek-V3 report.
BALANCE_SPEED, PREDICTION_WEIGHT = 0.001, 0.3
# A token is a byte. FP8 needs matrices whose sizes are multiples of 16.
SIZES: dict[str, Any] = {
    "vocab_size": 256,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 4,
    "q_lora_rank": 32,
    "kv_lora_rank": 16,
    "qk_nope_head_dim": 16,
    "qk_rope_head_dim": 16,
    "v_head_dim": 16,
    "first_k_dense_replace": 1,
    "moe_intermediate_size": 32,
    "n_routed_experts": 8,
    "num_experts_per_tok": 2,
    "n_group": 4,
    "topk_group": 2,
    # The number of prediction modules in the export.
    "num_nextn_predict_layers": 0,
}


class Prediction(nn.Module):
    """Combines each position's state with the next token's embedding, to predict the token after that."""

    def __init__(self, config: DeepseekV3Config) -> None:
        super().__init__()
        self.enorm, self.hnorm = DeepseekV3RMSNorm(config.hidden_size), DeepseekV3RMSNorm(config.hidden_size)
        self.eh_proj = nn.Linear(2 * config.hidden_size, config.hidden_size, bias=False)
        self.block = DeepseekV3DecoderLayer(config, config.num_hidden_layers - 1)
        self.norm = DeepseekV3RMSNorm(config.hidden_size)

    def forward(self, hidden: torch.Tensor, embedded: torch.Tensor, **attention: Any) -> torch.Tensor:
        combined = self.eh_proj(torch.cat([self.enorm(embedded), self.hnorm(hidden)], -1))
        return self.norm(self.block(combined, **attention))


class DeepseekV3WithPrediction(DeepseekV3ForCausalLM):
    """The model of transformers, with a prediction module that shares its embedding and output head."""

    def __init__(self, config: DeepseekV3Config) -> None:
        super().__init__(config)
        # The items of a list are layers, which `zero` gathers separately and FP8 applies to.
        self.predictions = nn.ModuleList([Prediction(config)])
        self.post_init()
        # Only training needs the module, so the export has the tensors of a plain DeepSeek-V3.
        self._keys_to_ignore_on_save = set(self.predictions.state_dict(prefix="predictions."))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Returns the loss."""
        inputs, following, second = tokens[:, :-2], tokens[:, 1:-1], tokens[:, 2:]
        hidden = self.model(input_ids=inputs, use_cache=False).last_hidden_state
        embedded = self.model.embed_tokens(following)
        positions = torch.arange(inputs.shape[1], device=tokens.device).unsqueeze(0)
        predicted = self.predictions[0](
            hidden,
            embedded,
            attention_mask=create_causal_mask(self.config, embedded, None, None),
            position_embeddings=self.model.rotary_emb(embedded, positions),
        )
        return self._loss(hidden, following) + PREDICTION_WEIGHT * self._loss(predicted, second)

    def _loss(self, hidden: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        return functional.cross_entropy(self.lm_head(hidden).float().flatten(0, 1), labels.flatten())


def decode(record: bytes) -> torch.Tensor:
    return torch.tensor(list(record))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", required=True, metavar="FILE", help="records of text, all of one length")
    parser.add_argument("--out", required=True, metavar="DIR", help="directory for the trained model")
    parser.add_argument("--checkpoints", metavar="DIR", help="directory to resume from and save checkpoints to")
    parser.add_argument("--plan", help='parallelism plan, such as "ep=2 precision=fp8" [env: FIREFLY_PLAN]')
    parser.add_argument("--batch", type=int, default=8, help="global batch size [%(default)s]")
    parser.add_argument("--epochs", type=int, default=1, help="number of epochs [%(default)s]")
    parser.add_argument("--rate", type=float, default=3e-3, help="learning rate [%(default)s]")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    run = scale.start(options.plan)
    with torch.device("meta"):
        model = DeepseekV3WithPrediction(DeepseekV3Config(**SIZES))
    run.shard(model, lambda params: torch.optim.AdamW(params, options.rate), balance=BALANCE_SPEED)

    tracker = scale.Tracker(run, every=1)
    data = Records(options.data, decode)
    for batch in run.batches(
        data, options.batch, epochs=options.epochs, checkpoints=options.checkpoints, drop_last=True
    ):
        tracker.step(batch, loss=run.step(batch, clip=1.0))

    run.save_pretrained(options.out)
    if dist.get_rank() == 0:
        print(f"saved {options.out} after step {run.steps}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
