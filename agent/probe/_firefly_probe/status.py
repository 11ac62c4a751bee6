"""The status file, which the agent reads. docs/formats.md describes its layout.

The file is mapped, so that an update needs no system call and keeps the GIL.
"""

from __future__ import annotations

import json
import mmap
import os
import struct
from binascii import crc32
from contextlib import suppress
from typing import Any

from .clocks import now
from .threads import RLock

UNKNOWN = 2**64 - 1
HAS_EXITED, IS_DEVICE_TIMED, IS_PIPELINED, HAS_MIXED_STEPS = 1, 2, 4, 8

_MAGIC = b"FFProbe1"
_STEPS, _STEP_BYTES = 256, 32
_STATES, _STATE_BYTES = 512, 256
_SAMPLES, _SAMPLE_BYTES, _SAMPLE_SLOTS = 1024, 128, 256
_DETAILS, _DETAIL_BYTES = _SAMPLES + _SAMPLE_BYTES * _SAMPLE_SLOTS, 32768
_FILE_BYTES = _DETAILS + 2 * _DETAIL_BYTES
_MAX_DETAIL_BYTES = _DETAIL_BYTES - 16

# Each starts with the payload's length and the sequence number.
_STEP = struct.Struct("<IQQ")
_STATE = struct.Struct("<IQ20Q")
_SAMPLE = struct.Struct("<IQ7Q")
_PREFIX = struct.Struct("<IQ")


class StatusFile:
    """The writer. Each slot has a checksum, and an update never overwrites the latest value."""

    def __init__(self) -> None:
        path = os.path.join(os.environ["FIREFLY_TRACE"], f"{os.getpid()}.probe")
        # The process may have had a file before `exec`.
        with suppress(FileNotFoundError):
            os.unlink(path)
        with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600), "r+b") as file:
            # Allocate every page now: on a full file system, a store into a hole raises SIGBUS.
            file.write(bytes(_FILE_BYTES))
            file.flush()
            self._map = mmap.mmap(file.fileno(), _FILE_BYTES)
        self._map[8:32] = struct.pack("<3Q", os.getpid(), now(), _pid_namespace())
        self._map[:8] = _MAGIC
        # Reentrant, because a signal handler may save a checkpoint in the middle of an update.
        self.lock = RLock()
        self._state_sequence = self._detail_sequence = 0
        self._details: dict[str, Any] = {}
        # The checksum and the body of each step slot. These views save the training thread several copies.
        slots = [memoryview(self._map)[_STEPS + number * _STEP_BYTES :] for number in range(2)]
        self._steps = [(slot[:4].cast("I"), slot[4 : 4 + _STEP.size]) for slot in slots]

    def write_step(self, step: int, end: int) -> None:
        """Keeps the step count exact between two states, at a fraction of a state's cost."""
        checksum, body = self._steps[step & 1]
        _STEP.pack_into(body, 0, 8, step, end)
        checksum[0] = crc32(body)

    def write_state(self, *fields: int) -> None:
        """The caller holds `lock` while it reads the fields, so that an older state cannot replace a newer one."""
        sequence = self._state_sequence = self._state_sequence + 1
        self._write(_STATES + sequence % 2 * _STATE_BYTES, _STATE.pack(160, sequence, *fields))

    def write_sample(self, step: int, *fields: int) -> None:
        self._write(_SAMPLES + step % _SAMPLE_SLOTS * _SAMPLE_BYTES, _SAMPLE.pack(56, step, *fields))

    def write_detail(self, key: str, value: Any) -> None:
        """Sets a key of the details. An empty value removes it."""
        with self.lock:
            if (self._details.get(key) or None) == (value or None):
                return
            self._details[key] = value
            details = {name: detail for name, detail in self._details.items() if detail}
            while len(payload := json.dumps(details, ensure_ascii=False).encode(errors="replace")) > _MAX_DETAIL_BYTES:
                # The other keys have a bounded size. The groups with incomplete operations are first.
                groups = details.pop("groups")
                if len(groups) > 1:
                    details["groups"] = groups[: len(groups) // 2]
            sequence = self._detail_sequence = self._detail_sequence + 1
            self._write(_DETAILS + sequence % 2 * _DETAIL_BYTES, _PREFIX.pack(len(payload), sequence) + payload)

    def _write(self, offset: int, body: bytes) -> None:
        self._map[offset : offset + 4 + len(body)] = crc32(body).to_bytes(4, "little") + body


def _pid_namespace() -> int:
    try:
        return os.stat("/proc/self/ns/pid").st_ino
    except OSError:
        return 0
