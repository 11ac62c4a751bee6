"""Firefly for PyTorch.

    import torch.distributed as dist
    dist.init_process_group("ffreduce")        # needs no import of this package

`install_as("nccl")`, or FIREFLY_INSTALL_AS=nccl,gloo in the environment, serves trainers that name another
backend. `stats()` returns a group's counters. `firefly.client` submits jobs, and `firefly.job` reports from
inside one. Only these two work without torch.
"""

import importlib.util

__version__ = "0.6.0"
__all__ = ["clear_failure", "install_as", "register", "stats"]

if importlib.util.find_spec("torch") is not None:
    from ._autoload import autoload
    from ._failure import clear_failure
    from .backend import install_as, register, stats

    register()
    autoload()
