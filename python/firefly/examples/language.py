"""A text data set, and a transformer that predicts its next character."""

from collections.abc import Callable
from pydoc_data.topics import topics

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import Dataset

__all__ = ["GPT", "Manual", "loss"]

LENGTH = 64


class Manual(Dataset):
    """Python's bundled language reference, in pieces of `LENGTH` characters."""

    def __init__(self) -> None:
        text = "\n\n".join(topics.values()).encode("ascii", "replace")
        self.text = torch.frombuffer(bytearray(text), dtype=torch.uint8).long()

    def __len__(self) -> int:
        return (len(self.text) - 1) // LENGTH

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        piece = self.text[index * LENGTH : (index + 1) * LENGTH + 1]
        return piece[:-1], piece[1:]


def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """The mean cross-entropy of the next character."""
    return functional.cross_entropy(output.flatten(0, 1), target.flatten())


class GPT(nn.Module):
    """A decoder of attention layers. `feed_forward` creates the feed-forward block of each."""

    def __init__(self, width: int, layers: int, heads: int, feed_forward: Callable[[], nn.Module]) -> None:
        super().__init__()
        self.characters, self.positions = nn.Embedding(128, width), nn.Embedding(LENGTH, width)
        self.layers = nn.ModuleList(Layer(width, heads, feed_forward()) for _ in range(layers))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, 128)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        x = self.characters(text) + self.positions(torch.arange(text.shape[1], device=text.device))
        for layer in self.layers:
            x = layer(x)
        return self.head(self.norm(x))


class Layer(nn.Module):
    def __init__(self, width: int, heads: int, feed_forward: nn.Module) -> None:
        super().__init__()
        self.heads, self.feed_forward = heads, feed_forward
        self.norm1, self.norm2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        batch, length, width = x.shape
        parts = self.qkv(self.norm1(x)).split(width, 2)
        query, key, value = (part.view(batch, length, self.heads, -1).transpose(1, 2) for part in parts)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(batch, length, width))
        return x + self.feed_forward(self.norm2(x))
