"""The seed of a run: the plan's, or else the one that the script gave to `torch.manual_seed`."""

import torch

from .world import gather

__all__ = ["Seed"]

# torch starts each process with a random seed, and the seeds of steps are hashes. Neither is likely to be this small.
_MAX_USUAL_SEED = 1 << 32


class Seed:
    """Follows the script's calls of `torch.manual_seed` until the first batch. Rank 0's seed counts."""

    # Like torch's generator, these belong to the process, which may start several runs.
    _script, _stepped = 0, False
    # A small seed was set by the script before it imported this module.
    _seen = torch.initial_seed() if torch.initial_seed() >= _MAX_USUAL_SEED else None

    def __init__(self, planned: int) -> None:
        """Gives all ranks the same generator state, so that they build the same model. This is a collective."""
        self._planned, self._open = planned, True
        seeds = self._read()
        # A script that has seeded all ranks alike draws the same numbers as without firefly.scale.
        if set(seeds) != {self.value}:
            torch.manual_seed(self.value)
            Seed._seen = self.value

    def update(self) -> int:
        """Returns the seed, which a call of `torch.manual_seed` may have changed. This is a collective."""
        if self._open:
            self._read()
        return self.value

    def begin_step(self, seed: int, device: torch.device) -> None:
        """Seeds torch's generators for a step, or a part of one."""
        self._open, Seed._stepped, Seed._seen = False, True, seed
        # torch.manual_seed probes every device type, which takes a hundred times as long.
        torch.default_generator.manual_seed(seed)
        if device.type != "cpu":
            torch.get_device_module(device).manual_seed(seed)

    def _read(self) -> list[int | None]:
        """Returns the seed that the script has set on each rank since the last call, or None."""
        now = torch.initial_seed()
        fresh = now != Seed._seen and (now < _MAX_USUAL_SEED or not Seed._stepped)
        seeds: list[int | None] = gather(now if fresh else None)
        Seed._seen = now
        if seeds[0] is not None:
            Seed._script = seeds[0]
        self.value = self._planned or Seed._script
        return seeds
