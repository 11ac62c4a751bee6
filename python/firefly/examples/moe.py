"""Trains the model of `gpt` with a mixture of experts in each layer.

python -m firefly.examples.moe
torchrun --nproc-per-node 4 -m firefly.examples.moe --plan "dp=4 ep=4"
"""

from torch import nn

from firefly.scale.experts import MixtureOfExperts

from .language import GPT, Manual, loss
from .trainer import train

WIDTH = 64


def expert() -> nn.Module:
    return nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, WIDTH))


def model() -> nn.Module:
    return GPT(WIDTH, layers=2, heads=4, feed_forward=lambda: MixtureOfExperts(WIDTH, experts=8, top=2, expert=expert))


if __name__ == "__main__":
    train(__doc__.splitlines()[0], model, Manual(), loss, batch=32, epochs=1, rate=1e-3)
