"""Settings that trainers make for other backends: what is honoured, by whom, and a warning for the rest.

    left to the core         NCCL's settings for the network and the log, and GLOO_SOCKET_IFNAME
    honoured by torch        what its flight recorder reads
    always so with ffreduce  errors are raised, waits block
    everything else          has no effect, and is named once
"""

import os
import warnings

CORE = {"GLOO_SOCKET_IFNAME", "NCCL_SHM_DISABLE", "NCCL_CONF_FILE", "NCCL_DEBUG", "NCCL_DEBUG_FILE"}
# reduce/src/network.rs honours or reports these, also in NCCL's files.
NETWORK_PREFIXES = ("NCCL_IB_", "NCCL_SOCKET_", "NCCL_NET", "NCCL_NSOCKS_", "NCCL_OOB_", "NCCL_CROSS_NIC", "NCCL_PSK")
TORCH = {
    "TORCH_NCCL_TRACE_BUFFER_SIZE",
    "TORCH_NCCL_DUMP_ON_TIMEOUT",
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC",
    "TORCH_NCCL_DEBUG_INFO_TEMP_FILE",
    "TORCH_NCCL_DEBUG_INFO_PIPE_FILE",
}
ALWAYS = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING",
    "NCCL_ASYNC_ERROR_HANDLING",
    "TORCH_NCCL_BLOCKING_WAIT",
    "NCCL_BLOCKING_WAIT",
    "NCCL_COMM_BLOCKING",
}
# What to set instead, where there is something.
INSTEAD = {"TORCH_NCCL_NAN_CHECK": "TORCH_DIST_NAN_CHECK=1"}

_warned = False


def without_effect(environment) -> list[str]:
    """The settings in `environment` that ffreduce does not follow, sorted."""
    known = CORE | TORCH | ALWAYS
    return sorted(
        name
        for name, value in environment.items()
        if value and name.startswith(("NCCL_", "TORCH_NCCL_", "GLOO_")) and name not in known
        if not name.startswith(NETWORK_PREFIXES)
    )


def warn_once() -> None:
    """Names the settings without effect, at the first group of the process."""
    global _warned
    if _warned:
        return
    _warned = True
    names = without_effect(os.environ)
    if names:
        hints = "".join(f"; instead of {name} set {INSTEAD[name]}" for name in names if name in INSTEAD)
        warnings.warn(f"these settings have no effect on ffreduce: {', '.join(names)}{hints}", stacklevel=4)


# Options of other backends that say what is so anyway, or what torch tells us by another way.
MET = {"is_high_priority_stream", "lazy_init", "_timeout", "backend", "global_ranks_in_group", "group_name"}


def options_without_effect(options) -> list[str]:
    """The fields of `pg_options` that differ from their defaults and that ffreduce does not follow, sorted."""

    def changed(some, usual, prefix=""):
        for name in dir(some):
            if name.startswith("__") or name in MET or callable(getattr(some, name)):
                continue
            value = getattr(some, name)
            if name == "config":
                yield from changed(value, getattr(usual, name), "config.")
            elif value != getattr(usual, name):
                yield prefix + name

    try:
        return sorted(changed(options, type(options)()))
    except TypeError:  # a type without defaults
        return [type(options).__name__]


def warn_of_options(options) -> None:
    """Names what of a `pg_options` made for another backend has no effect."""
    names = options_without_effect(options)
    if names:
        warnings.warn(f"these pg_options have no effect on ffreduce: {', '.join(names)}", stacklevel=4)
