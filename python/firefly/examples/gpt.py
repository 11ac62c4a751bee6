"""Trains a small GPT, character by character, on Python's bundled language reference.

python -m firefly.examples.gpt
torchrun --nproc-per-node 4 -m firefly.examples.gpt --plan "dp=2 tp=2"
ff run -n 2 -- python -m firefly.examples.gpt --checkpoints /mnt/fs3/gpt
"""

from torch import nn

from .language import GPT, Manual, loss
from .trainer import train

WIDTH = 64


def feed_forward() -> nn.Module:
    return nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))


def model() -> nn.Module:
    return GPT(WIDTH, layers=3, heads=4, feed_forward=feed_forward)


if __name__ == "__main__":
    train(__doc__.splitlines()[0], model, Manual(), loss, batch=32, epochs=1, rate=1e-3)
