"""A rank's status, read in its own process, or from outside if it cannot respond."""

import json
import linecache
import os
import struct
import sys
import sysconfig
import threading
import time
from collections.abc import Iterable, Iterator
from itertools import dropwhile
from types import FrameType, TracebackType
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

import firefly
from firefly._groups import backend_of, nccl_backends

from . import hang_nccl
from .hang import RankStatus, Traffic, Wait

__all__ = ["LastLine", "Probe", "inspect_process", "machine"]

# Layout of a status page: reduce's `firefly_types::rank_status`.
_PAGE, _MAGIC, _HEAD = "/memfd:firefly-status", 0x3174_6174_5352_4646, struct.Struct("<QQIIIIQQQQQQI")
_TORCH, _FIREFLY = (os.path.dirname(os.path.abspath(module.__file__ or "")) + os.sep for module in (torch, firefly))
_LIBRARIES = tuple({sysconfig.get_path(name) + os.sep for name in ("stdlib", "platstdlib", "purelib", "platlib")})
_LOADERS = (_TORCH + "utils/data", _FIREFLY + "data")
_DEBUGGERS = ("bdb", "pdb", "pydevd", "_pydevd_bundle", "debugpy")
_LINE_BYTES = 1024
_RECORDER_AFTER = 0.5
"""Seconds that the thread must stay at one instruction before NCCL's flight recorder is read."""
_STATES = {
    "T": "is stopped (`kill -CONT {pid}` resumes it)",
    "t": "is stopped by a debugger",
    "Z": "has exited",
    "": "has exited",
}


def machine() -> str:
    """A key that is equal for processes that see each other in /proc."""
    with open("/proc/sys/kernel/random/boot_id") as file:
        return file.read().strip() + os.readlink("/proc/self/ns/pid")


def _state(path: str) -> str:
    try:
        with open(f"/proc/{path}/stat") as file:
            return file.read().rpartition(")")[2].split()[0]
    except OSError:
        return ""


class LastLine:
    """A rank's most recent line, in a memory file that other ranks can read through /proc."""

    def __init__(self) -> None:
        self.file = os.memfd_create("firefly-line", os.MFD_CLOEXEC)
        self._last = b""

    def update(self, frame: FrameType | None) -> None:
        if frame:
            now = json.dumps([frame.f_code.co_filename, frame.f_code.co_name, frame.f_lineno]).encode()
            if now != self._last:
                self._last = now
                os.pwrite(self.file, now.ljust(_LINE_BYTES)[:_LINE_BYTES], 0)

    @staticmethod
    def read(pid: int, file: int) -> str:
        try:
            with open(f"/proc/{pid}/fd/{file}", "rb") as trace:
                return _line(*json.loads(trace.read(_LINE_BYTES)))
        except (OSError, ValueError, TypeError):  # it has exited, or belongs to another user
            return ""


def inspect_process(pid: int, trace: int, *, silent: bool = False) -> RankStatus | None:
    """The status of a process that cannot respond. None if it should be able to and is not known to be `silent`."""
    state = _state(str(pid))
    activity = _STATES.get(state)
    if activity is None:
        if not silent:
            return None
        activity = f"does not respond: {'disk or device I/O' if state == 'D' else 'native code'} may be holding the GIL"
    line = LastLine.read(pid, trace)
    return RankStatus(f"(process {pid}) {activity.format(pid=pid)}{line and ', and was last seen'}", line)


class Probe:
    """A probe of the thread that creates it."""

    def __init__(self) -> None:
        self._thread, self._task = threading.get_ident(), f"self/task/{threading.get_native_id()}"
        self._pages: dict[int, Traffic] = {}
        self._groups: list[str] = []
        # For backends without status pages: the thread's last position, and since when it has been there.
        self._seen: tuple[object, ...] = ()
        self._since = 0.0

    def frame(self) -> FrameType | None:
        """The thread's innermost frame in the user's program."""
        return next(filter(_is_users, self._frames()), None)

    def wait(self) -> Wait | None:
        """The operation that the thread may be waiting in. It is polled, so it must be cheap."""
        groups = [str(group.group_name) for group in _groups()]
        if groups != self._groups:
            self._groups, self._pages = groups, {page: Traffic() for page in _own_pages()}
        found = [wait for page, traffic in self._pages.items() if (wait := _read(page, traffic))]
        # The thread itself waits for the most recently started operation.
        wait = min(found, key=lambda wait: wait.seconds, default=None)
        nccl = {backend.name() for _, backend in nccl_backends()}
        if not nccl:
            return wait if self._pages else self._wait_by_frames()
        # CUDA spins while it waits, in any function that needs a result. Only the recorder shows what it waits for.
        stalled = self._stalled_seconds(self._frames()) >= _RECORDER_AFTER
        if stalled and (not wait or self.computes()):
            wait = hang_nccl.pending(nccl) or wait
        return wait or (None if self._pages else self._wait_by_frames())

    def status(self) -> RankStatus:
        """The thread's status. Takes a few milliseconds."""
        frames = self._frames()
        wait, computes = self.wait(), self.computes()
        numbers, on_gpu = _numbers(), torch.cuda.is_initialized()
        files = [frame.f_code.co_filename for frame in frames]
        if any(map(_is_debuggers, frames)):
            frames = list(dropwhile(lambda frame: not _is_debuggers(frame), frames))
            activity = "is in a debugger"
        elif distributed_c10d.__file__ not in files and any(file.startswith(_LOADERS) for file in files):
            activity = "waits for its data loader"
        elif wait and not computes and on_gpu and wait.number and wait.missing == ():
            # ffreduce misses no other rank, so this rank's own data has not left the device.
            activity, numbers[wait.group] = "waits for earlier kernels on its GPU", wait.number - 1
        elif wait and not computes and not wait.on_device:
            return RankStatus("waits", _user_line(frames), wait=wait, numbers=numbers)
        elif not any(map(_is_users, frames)):
            activity = "has reached the end of its program"
        elif computes:
            activity = "computes or waits for its GPU" if on_gpu else "computes"
        else:
            activity = "sleeps or waits"
        details = self._error(ended=not any(map(_is_users, frames)))
        if not activity.startswith(("computes", "is in a debugger")):
            details += "".join(f"; its thread {name} is at {at}" for name, at in self._others())
        return RankStatus(activity, _user_line(frames), details, wait if wait and wait.on_device else None, numbers)

    def computes(self) -> bool:
        """Whether the thread keeps a core busy."""
        running = 0
        for _ in range(4):
            running += _state(self._task) == "R"
            time.sleep(0.004)
        return running > 2

    def _frames(self) -> list[FrameType]:
        """The thread's frames, innermost first."""
        frame = sys._current_frames().get(self._thread)
        frames = []
        while frame:
            frames.append(frame)
            frame = frame.f_back
        return frames

    def _others(self) -> Iterator[tuple[str, str]]:
        """The user's other threads, which may hold a lock that this one waits for."""
        names = {thread.ident: thread.name for thread in threading.enumerate()}
        for ident, frame in list(sys._current_frames().items())[:20]:
            if ident not in (self._thread, threading.get_ident()) and (line := _user_line(_outwards(frame))):
                yield names.get(ident, str(ident)), line

    def _error(self, ended: bool) -> str:
        """An exception that the thread is handling, or has ended with."""
        error: Any = sys._current_exceptions().get(self._thread)
        if isinstance(error, tuple):  # before Python 3.12
            error = error[1]
        if ended:
            error = error or getattr(sys, "last_value", None)
        if not isinstance(error, BaseException):
            return ""
        trace, line = error.__traceback__, ""
        while isinstance(trace, TracebackType):
            if _is_users(trace.tb_frame):
                line = _line(trace.tb_frame.f_code.co_filename, trace.tb_frame.f_code.co_name, trace.tb_lineno)
            trace = trace.tb_next
        return f", after {type(error).__name__}: {str(error)[:100]}{line and f' ({line})'}"

    def _stalled_seconds(self, frames: list[FrameType]) -> float:
        """How long the thread has been at the same instruction without starting an operation."""
        now = (_numbers(), [(id(frame), frame.f_lasti) for frame in frames])
        if not frames or now != self._seen:
            self._seen, self._since = now, time.monotonic()
            return 0.0
        return time.monotonic() - self._since

    def _wait_by_frames(self) -> Wait | None:
        """For other backends: the thread stays in a torch.distributed function, in backward() or in a `wait()`."""
        frames = self._frames()
        seconds = self._stalled_seconds(frames)
        if not seconds:
            return None
        names = [
            frame.f_code.co_name
            for frame in frames
            if frame.f_code.co_filename == distributed_c10d.__file__ or frame.f_code.co_name == "_engine_run_backward"
        ]
        if not names and ".wait(" not in linecache.getline(frames[0].f_code.co_filename, frames[0].f_lineno):
            return None
        name = names[-1] if names else "wait()"
        name = "backward()" if name == "_engine_run_backward" else name
        return Wait(name, "", sum(_numbers().values()), seconds, None)


def _groups() -> dict[dist.ProcessGroup, dict[int, int]]:
    """This rank's groups, each with its map from global ranks to group ranks."""
    found = list(distributed_c10d._world.pg_group_ranks.items())
    return {group: ranks for group, ranks in found if isinstance(group, dist.ProcessGroup)}


def _numbers() -> dict[str, int]:
    """The number of operations that this rank has started, for each backend of each group."""
    numbers = {str(group.group_name): _number(backend_of(group, "cpu") or group) for group in _groups()}
    return numbers | {hang_nccl.group_key(group.group_name): _number(backend) for group, backend in nccl_backends()}


def _number(backend: Any) -> int:
    try:
        return int(backend._get_sequence_number_for_group())
    except RuntimeError:  # broken, or a backend that does not count
        return 0


def _own_pages() -> Iterator[int]:
    for name in os.listdir("/proc/self/fd"):
        try:
            if os.readlink(f"/proc/self/fd/{name}").startswith(_PAGE):
                yield int(name)
        except OSError:  # closed meanwhile
            pass


def _read(page: int, traffic: Traffic) -> Wait | None:
    """The operation that a group of ffreduce is stuck in."""
    try:
        data = os.pread(page, 1024, 0)
        magic, version, _, _, _, failed, begun, done, sent, received, _, since, missing_count = _HEAD.unpack_from(data)
    except (OSError, struct.error):  # the group is gone
        return None
    if magic != _MAGIC or version % 2 or failed or traffic.is_flowing(time.monotonic(), sent + received) or not since:
        return None
    name, operation = (
        data[at + 2 : at + 2 + int.from_bytes(data[at : at + 2], "little")].decode() for at in (212, 340)
    )
    ranks = next((ranks for group, ranks in _groups().items() if group.group_name == name), {})
    theirs = {at: rank for rank, at in ranks.items()}
    missing = struct.unpack_from(f"<{min(missing_count, 32)}I", data, 84)
    seconds = (time.clock_gettime_ns(time.CLOCK_BOOTTIME) - since) / 1e9
    return Wait(operation, name, done + 1 if begun > done else 0, seconds, tuple(theirs.get(at, at) for at in missing))


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame:
        yield frame
        frame = frame.f_back


def _is_debuggers(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in _DEBUGGERS


def _is_users(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    return file.startswith(_FIREFLY + "examples") or not file.startswith(("<frozen", _FIREFLY, *_LIBRARIES))


def _user_line(frames: Iterable[FrameType]) -> str:
    for frame in filter(_is_users, frames):
        return _line(frame.f_code.co_filename, frame.f_code.co_name, frame.f_lineno)
    return ""


def _line(file: str, function: str, number: int) -> str:
    text = linecache.getline(file, number).strip()
    return f"{os.path.basename(file)}:{number} in {function}{text and f': {text[:100]}'}"
