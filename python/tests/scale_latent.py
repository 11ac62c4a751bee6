"""Small models with the parts of DeepSeek-V3, written as users would write them."""

from contextlib import ExitStack

import torch
from firefly.scale.experts import MixtureOfExperts
from scale_compare import Case
from scale_models import whole
from torch import nn
from torch.nn import functional

WIDTH, HEADS, WORDS = 16, 2, 24
SPEED = 0.02


class LatentAttention(nn.Module):
    """Multi-head latent attention: low-rank projections with RMSNorm, and one rotary key for all heads."""

    def __init__(self):
        super().__init__()
        self.q_down, self.q_norm, self.q_up = nn.Linear(WIDTH, 8, False), nn.RMSNorm(8), nn.Linear(8, HEADS * 8, False)
        self.kv_down, self.kv_norm = nn.Linear(WIDTH, 8 + 4, False), nn.RMSNorm(8)
        self.kv_up, self.out = nn.Linear(8, HEADS * 10, False), nn.Linear(HEADS * 6, WIDTH, False)

    def forward(self, hidden):
        samples, length, _ = hidden.shape
        angles = torch.arange(length).view(length, 1, 1) * torch.tensor([1.0, 0.1, 1.0, 0.1])

        def rotate(x):
            return x * angles.cos() + torch.cat([-x[..., 2:], x[..., :2]], -1) * angles.sin()

        query, query_rope = self.q_up(self.q_norm(self.q_down(hidden))).view(samples, length, HEADS, 8).split(4, -1)
        latent, key_rope = self.kv_down(hidden).split([8, 4], -1)
        key, value = self.kv_up(self.kv_norm(latent)).view(samples, length, HEADS, 10).split([4, 6], -1)
        query = torch.cat([query, rotate(query_rope)], -1)
        key = torch.cat([key, rotate(key_rope.unsqueeze(2)).expand(-1, -1, HEADS, -1)], -1)
        heads = [each.transpose(1, 2) for each in (query, key, value)]
        return self.out(functional.scaled_dot_product_attention(*heads, is_causal=True).transpose(1, 2).flatten(2))


def mlp():
    return nn.Sequential(nn.Linear(WIDTH, 8), nn.SiLU(), nn.Linear(8, WIDTH))


class Block(nn.Module):
    def __init__(self, experts=True):
        super().__init__()
        self.attention_norm, self.attention, self.norm = nn.RMSNorm(WIDTH), LatentAttention(), nn.RMSNorm(WIDTH)
        self.mlp = MixtureOfExperts(WIDTH, 4, 2, mlp) if experts else mlp()

    def forward(self, hidden):
        hidden = hidden + self.attention(self.attention_norm(hidden))
        return hidden + self.mlp(self.norm(hidden))


def next_token(logits, labels):
    return functional.cross_entropy(logits.flatten(0, 1), labels.flatten())


class Predicts(nn.Module):
    """A prediction block after the layers uses the embedding and the head again, for the token after the next."""

    def __init__(self, layers=4, experts=True, tied=False):
        super().__init__()
        self.embed = nn.Embedding(WORDS, WIDTH)
        self.layers = nn.ModuleList(Block(experts and at > 0) for at in range(layers))
        self.norm, self.head = nn.RMSNorm(WIDTH), nn.Linear(WIDTH, WORDS, False)
        self.join, self.block = nn.Linear(2 * WIDTH, WIDTH), Block(experts)
        if tied:
            self.head.weight = self.embed.weight

    def forward(self, tokens):
        hidden = self.embed(tokens[:, :-2])
        for layer in self.layers:
            hidden = layer(hidden)
        loss = next_token(self.head(self.norm(hidden)), tokens[:, 1:-1])
        hidden = self.block(self.join(torch.cat([hidden, self.embed(tokens[:, 1:-1])], -1)))
        return loss + 0.3 * next_token(self.head(self.norm(hidden)), tokens[:, 2:])


def biases(model):
    return {name: whole(each) for name, each in model.state_dict().items() if name.endswith(("mlp.bias", "tion_bias"))}


class Balanced(Case):
    """The process of reference applies DeepSeek-V3's rule to the tokens that the experts receive."""

    def forward(self, model, batch):
        chosen = []
        with ExitStack() as hooks:
            for name, module in model.named_modules():
                if name.endswith(".experts"):
                    hooks.enter_context(module.register_forward_pre_hook(lambda _, args: chosen.append(args[1])))
            loss = super().forward(model, batch)
        self.biases = biases(model)
        for bias, experts in zip(self.biases.values(), chosen, strict=True):
            load = experts.flatten().bincount(minlength=len(bias)).float()
            bias += SPEED * (load.mean() - load).sign()
        return loss

    def check(self, plan):
        _, model = super().check(plan)
        assert any(bias.any() for bias in self.biases.values())
        for name, bias in biases(model).items():
            torch.testing.assert_close(bias, self.biases[name.removeprefix("module.")], msg=f"{plan}: {name}")


def case(make, samples=16, size=8, balance=True):
    tokens = torch.randint(WORDS, (samples, 6), generator=torch.Generator().manual_seed(1))
    kind, options = (Balanced, {"balance": SPEED}) if balance else (Case, {})
    return kind(make, list(tokens), size, clip=1.0, shard=options)
