"""Helpers for the probe's tests: ranks that run with it, and readers of its files."""

import importlib.util
import json
import os
import struct
import sys
import time
import zlib
from collections import namedtuple
from pathlib import Path
from types import SimpleNamespace

PROBE = Path(__file__).resolve().parents[2] / "agent" / "probe"
UNKNOWN = 2**64 - 1
NO_PHASE, DATA, CHECKPOINT, COMPILATION, COLLECTIVE, EVALUATION, RESTORE = range(7)
HAS_EXITED, IS_DEVICE_TIMED, IS_PIPELINED, HAS_MIXED_STEPS = 1, 2, 4, 8
State = namedtuple(
    "State",
    "steps skipped_steps resumed_step first_step last_step last_progress phase phase_since data gc checkpoint "
    "compilation evaluation checkpoint_steps checkpoint_end non_finite_step workload rank world_size flags",
)
Sample = namedtuple("Sample", "total wait data gc other run_queue cpu")


def environment(directory, *path):
    """The variables with which the agent starts a rank."""
    entries = [str(PROBE), *map(str, path), *filter(None, [os.environ.get("PYTHONPATH")])]
    variables = {"PYTHONPATH": os.pathsep.join(entries), "FIREFLY_TRACE": str(directory)}
    return {**os.environ, **variables, "PYTHONDONTWRITEBYTECODE": "1"}


def activate(directory):
    """Starts the probe in a forked process, which has imported torch already."""
    os.environ["FIREFLY_TRACE"], sys.dont_write_bytecode = str(directory), True
    spec = importlib.util.spec_from_file_location("probe_entry", PROBE / "sitecustomize.py")
    spec.loader.exec_module(importlib.util.module_from_spec(spec))
    sys.meta_path[0].on_import(sys.modules["torch"])


def _slots(data, start, size, count):
    """The valid slots' sequence numbers and payloads, in order."""
    valid = {}
    for offset in range(start, start + size * count, size):
        checksum, length, sequence = struct.unpack_from("<IIQ", data, offset)
        if sequence and length <= size - 16 and zlib.crc32(data[offset + 4 : offset + 16 + length]) == checksum:
            valid[sequence] = data[offset + 16 : offset + 16 + length]
    return sorted(valid.items())


def decode(data):
    assert len(data) == 99_328 and data[:8] == b"FFProbe1"
    states, details = _slots(data, 512, 256, 2), _slots(data, 33_792, 32_768, 2)
    state = State(*struct.unpack("<20Q", states[-1][1] if states else bytes(160)))
    for step, payload in _slots(data, 256, 32, 2):
        if step > state.steps:
            [end] = struct.unpack("<Q", payload)
            state = state._replace(steps=step, last_step=end, last_progress=max(state.last_progress, end))
    return SimpleNamespace(
        **state._asdict(),
        samples=[Sample(*struct.unpack("<7Q", payload)) for _, payload in _slots(data, 1024, 128, 256)],
        details=json.loads(details[-1][1]) if details else {},
    )


def status(directory=None, pid=None):
    """The status of a process, or the flushed status of this one. The probe must not have failed."""
    if not pid:
        probe = sys.modules["_firefly_probe"].probe
        if probe._monitor:
            with probe._monitor._busy:
                probe.trainer.flush()
    path = Path(directory or os.environ["FIREFLY_TRACE"], f"{pid or os.getpid()}.probe")
    result = decode(path.read_bytes())
    assert "error" not in result.details, result.details
    return result


def statuses(directory):
    return sorted((status(directory, path.stem) for path in Path(directory).glob("*.probe")), key=lambda s: s.rank)


def await_status(condition, directory=None, pid=None):
    deadline = time.monotonic() + 60
    while not condition(result := status(directory, pid)):
        assert time.monotonic() < deadline, result
        time.sleep(0.02)
    return result


def tracks(directory):
    """The name and events of each track. An event is its name, or its value in a chart."""
    result = []
    for path in Path(directory).glob("*.p[0-9]*"):
        data = path.read_bytes()
        name = data[16:64].rstrip(b"\0").decode()
        records = struct.iter_unpack("<24xd32s", data[64:])
        result.append((name, [text.rstrip(b"\0").decode() or value for value, text in records]))
    return sorted(result)


def points(directory):
    """The values of each metric, with their steps. A summary is at their end."""
    result = {}
    for data in (path.read_bytes() for path in Path(directory).glob("*.p[0-9]*")):
        if data[16:].startswith(b"value: "):
            records = list(struct.iter_unpack("<8xQQd32s", data[64:]))
            name = b"".join(piece for time, *_, piece in records if not time) or data[23:64]
            result[name.replace(b"\0", b"").decode()] = [(value, step - 1) for time, step, value, _ in records if time]
    return result


def values(directory):
    return {name: [value for value, _ in pairs] for name, pairs in points(directory).items()}


def own_time(result):
    """The seconds that a rank worked in its fastest step. Other steps include the delays of a loaded machine."""
    return min(sample.total - sample.wait - sample.other for sample in result.samples[2:]) / 1e6
