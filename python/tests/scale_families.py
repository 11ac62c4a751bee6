"""Tiny configurations of published model classes, with padded batches."""

from functools import partial

import torch
import transformers as hf
from scale_compare import Case

VOCABULARY, LENGTH = 47, 8
DECODER = {
    "vocab_size": VOCABULARY,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "initializer_range": 0.2,
    "pad_token_id": 0,
}
ENCODER = {
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "hidden_dropout_prob": 0.0,
    "attention_probs_dropout_prob": 0.0,
    "initializer_range": 0.2,
}
EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 8}
LATENT_ATTENTION = {"q_lora_rank": 8, "kv_lora_rank": 8, "qk_rope_head_dim": 4, "qk_nope_head_dim": 4, "v_head_dim": 4}

# The classes are imported here, once, and not in each forked rank.
FAMILIES = {
    "Llama": (hf.LlamaForCausalLM, DECODER),
    "Llama, tied, one KV head": (
        hf.LlamaForCausalLM,
        DECODER | {"tie_word_embeddings": True, "num_key_value_heads": 1},
    ),
    "Qwen3": (hf.Qwen3ForCausalLM, DECODER | {"head_dim": 4}),
    "Gemma 3": (hf.Gemma3ForCausalLM, DECODER | {"head_dim": 4, "sliding_window": 4}),
    "Mixtral": (hf.MixtralForCausalLM, DECODER | {"num_local_experts": 4, "head_dim": 4}),
    "Qwen3-MoE": (hf.Qwen3MoeForCausalLM, DECODER | EXPERTS | {"num_experts": 4, "head_dim": 4}),
    "DeepSeek-V3": (
        hf.DeepseekV3ForCausalLM,
        DECODER
        | EXPERTS
        | LATENT_ATTENTION
        | {"num_key_value_heads": 4, "n_routed_experts": 4, "n_group": 2, "topk_group": 1, "first_k_dense_replace": 1},
    ),
    "GPT-2": (
        hf.GPT2LMHeadModel,
        {"vocab_size": VOCABULARY, "n_embd": 16, "n_layer": 2, "n_head": 4, "n_positions": 16, "initializer_range": 0.2}
        | {"bos_token_id": 1, "eos_token_id": 2, "resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0},
    ),
    "T5": (
        hf.T5ForConditionalGeneration,
        {"vocab_size": VOCABULARY, "d_model": 16, "d_kv": 4, "d_ff": 24, "num_layers": 2, "num_heads": 4}
        | {"dropout_rate": 0.0, "decoder_start_token_id": 0},
    ),
    "BERT": (hf.BertForMaskedLM, ENCODER | {"vocab_size": VOCABULARY, "max_position_embeddings": 16}),
    "ViT": (hf.ViTForImageClassification, ENCODER | {"image_size": 8, "patch_size": 4, "num_labels": 3}),
}


def make(family, training=True, **changes):
    kind, settings = FAMILIES[family]
    return kind(kind.config_class(**settings | changes)).train(training)


def samples(family):
    """Two batches of 8. The ranks have very different numbers of labels, and some samples have none."""
    generator = torch.Generator().manual_seed(1)
    if family == "ViT":
        return [{"pixel_values": torch.randn(3, 8, 8, generator=generator), "labels": n % 3} for n in range(16)]
    found = []
    for index, length in enumerate([3, 2, 4, 3, 8, 7, 8, 6, 8, 5, 7, 8, 2, 2, 3, 5]):
        mask = torch.arange(LENGTH) < length
        tokens = torch.randint(3, VOCABULARY, (LENGTH,), generator=generator) * mask
        labels = tokens.masked_fill(~mask | (index in (0, 1)), -100)
        found.append({"input_ids": tokens, "attention_mask": mask.long(), "labels": labels})
    return found


def case(family, training=True, **options):
    return Case(partial(make, family, training), samples(family), 8, clip=1.0, **options)


class PredictingDeepseek(torch.nn.Module):
    """transformers' DeepSeek-V3 with one more of its layers, which predicts the token after the next."""

    def __init__(self):
        super().__init__()
        self.main = make("DeepSeek-V3", num_hidden_layers=4, pad_token_id=None)
        self.join = torch.nn.Linear(32, 16, bias=False)
        self.block = make("DeepSeek-V3").model.layers[1]

    def forward(self, input_ids):
        model, tokens = self.main.model, input_ids[:, :-2]
        output = self.main(tokens, output_hidden_states=True, use_cache=False)
        hidden = self.join(torch.cat([output.hidden_states[-1], model.embed_tokens(input_ids[:, 1:-1])], -1))
        rotary = model.rotary_emb(hidden, torch.arange(tokens.shape[1]).unsqueeze(0))
        logits = self.main.lm_head(model.norm(self.block(hidden, position_embeddings=rotary)))
        loss = torch.nn.functional.cross_entropy(output.logits.flatten(0, 1), input_ids[:, 1:-1].flatten())
        return loss + 0.3 * torch.nn.functional.cross_entropy(logits.flatten(0, 1), input_ids[:, 2:].flatten())
