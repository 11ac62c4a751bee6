"""A replacement for `haiscale.fsdp`: torch's own classes.

A plan with `zero=3` uses torch's newer `fully_shard` instead.
"""

from torch.distributed.fsdp import BackwardPrefetch, FullyShardedDataParallel

__all__ = ["BackwardPrefetch", "FullyShardedDataParallel"]
