"""Small models for the tests of firefly.scale, and the plain loop that every plan is compared with."""

import math

import torch
from firefly.data import Batches
from firefly.scale.experts import MixtureOfExperts, balance
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn import functional

WORDS, WIDTH, LENGTH = 64, 32, 16
# Below the norm of the first steps' gradients.
CLIP = 0.5


class Attention(nn.Module):
    """Both usual forms: a fused QKV matrix with torch's attention, or three matrices with the explicit formula."""

    def __init__(self, fused):
        super().__init__()
        self.fused = fused
        if fused:
            self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        else:
            self.query, self.value = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
            # A key bias would have a zero gradient.
            self.key = nn.Linear(WIDTH, WIDTH, bias=False)
        self.out = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        batch, length, width = x.shape
        parts = self.qkv(x).split(width, 2) if self.fused else (self.query(x), self.key(x), self.value(x))
        query, key, value = (part.view(batch, length, 4, width // 4).transpose(1, 2) for part in parts)
        if self.fused:
            seen = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        else:
            scores = query @ key.transpose(2, 3) / math.sqrt(width // 4)
            scores = scores.masked_fill(
                torch.ones(length, length, dtype=torch.bool, device=x.device).triu(1), -math.inf
            )
            seen = scores.softmax(-1) @ value
        return self.out(seen.transpose(1, 2).reshape(batch, length, width))


def feed_forward():
    return nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))


class Block(nn.Module):
    def __init__(self, fused, dropout, experts):
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.attention = Attention(fused)
        self.mlp = MixtureOfExperts(WIDTH, experts, 2, feed_forward) if experts else feed_forward()
        self.dropout = nn.Dropout(dropout)

    def forward(self, x):
        x = x + self.attention(self.norm1(x))
        return x + self.dropout(self.mlp(self.norm2(x)))


class Transformer(nn.Module):
    """Fused and unfused blocks, with tied embeddings."""

    def __init__(self, dropout=0.0, blocks=(True, False), experts=0):
        super().__init__()
        self.words, self.places = nn.Embedding(WORDS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.blocks = nn.ModuleList(Block(fused, dropout, experts) for fused in blocks)
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, WORDS, bias=False)
        self.head.weight = self.words.weight

    def forward(self, words):
        x = self.words(words) + self.places(torch.arange(words.shape[1], device=words.device))
        for block in self.blocks:
            x = block(x)
        return self.head(self.norm(x))


def texts(number):
    """Samples (text, next words)."""
    lines = [torch.arange(at, at + LENGTH + 1) * (1 + at % 3) % WORDS for at in range(number)]
    return [(line[:-1], line[1:]) for line in lines]


def loss(output, target):
    return functional.cross_entropy(output.flatten(0, 1).float(), target.flatten())


def adamw(params):
    return torch.optim.AdamW(params, lr=1e-2)


def single_process(model, data, size, epochs=1):
    """Returns the losses and the first step's gradients of plain torch in one process."""
    optimizer, losses, first = adamw(model.parameters()), [], {}
    batches = Batches(data, size, rank=0, ranks=1)
    while batches.epoch < epochs:
        for words, target in batches:
            value = loss(model(words), target)
            value.backward()
            nn.utils.clip_grad_norm_(model.parameters(), CLIP)
            first = first or gradients(model)
            optimizer.step()
            optimizer.zero_grad()
            balance([model])
            losses.append(value.item())
    return losses, first


def gradients(model):
    return {
        name.removeprefix("module."): whole(param.grad).to("cpu", copy=True) for name, param in model.named_parameters()
    }


def whole(tensor):
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor.detach()
