"""The description of an uncaught exception, and the search for the program's own line in a stack."""

from __future__ import annotations

import os
import re
import traceback
from collections.abc import Sequence
from typing import Any

_MAX_EXCEPTION_BYTES = 1000
# JSON may double it. Control characters, which would grow more, are removed.
_MAX_TRACEBACK_BYTES = 8000
_MAX_LOCATION_BYTES = 300

_PROBE_DIRECTORY = os.path.dirname(os.path.dirname(__file__)) + os.sep
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
_PACKAGE = re.compile(r"/(site|dist)-packages/")
_TORCH = re.compile(r"/(site|dist)-packages/torch/")
_QUOTED_FRAME = re.compile(r'^ *File "(.+)", line (\d+), in (.+)$', re.MULTILINE)
# Errors that are usually caused by the failure of another process.
_FOLLOW_UP_TYPES = {"DistError", "DistBackendError", "ChildFailedError", "ProcessRaisedException"}
_FOLLOW_UP_TEXT = re.compile(
    r"gloo/transport|Connection (closed|reset) by peer|NCCL (error|communicator was aborted)|^ffreduce\b.*\brank \d"
)


def describe(error: BaseException) -> dict[str, Any]:
    frames = [(f.f_code.co_filename, line, f.f_code.co_name) for f, line in traceback.walk_tb(error.__traceback__)]
    summary = "".join(traceback.format_exception_only(type(error), error)).strip()
    if not isinstance(error, SyntaxError) and re.match(r"[\w.]+: Caught \w+ in ", summary):
        # torch raises a loader worker's exception again, with the worker's traceback as its message.
        frames += [(file, int(line), function) for file, line, function in _QUOTED_FRAME.findall(summary)]
        summary = summary.splitlines()[-1]
    elif isinstance(error, SyntaxError):
        summary = summary.splitlines()[-1]
    text = "".join(traceback.format_exception(type(error), error, error.__traceback__))
    is_follow_up = any(kind.__name__ in _FOLLOW_UP_TYPES for kind in type(error).__mro__)
    message = summary.partition(": ")[2]
    return {
        "exception": _encoded(summary)[:_MAX_EXCEPTION_BYTES].decode(errors="ignore"),
        "location": user_line(frames),
        "traceback": _last_lines(_encoded(text)).decode(errors="ignore"),
        "is_communication": is_follow_up or (isinstance(error, RuntimeError) and bool(_FOLLOW_UP_TEXT.search(message))),
    }


def user_line(frames: Sequence[tuple[str, int, str]]) -> str:
    """The innermost frame outside installed packages, or else outside torch. `frames` starts with the outermost."""

    def library_level(file: str) -> int:
        if file.startswith((_PROBE_DIRECTORY, "<frozen", "<eval_with_key")) or "<firefly probe" in file:
            return 3
        if _PACKAGE.search(file):
            return 2 if _TORCH.search(file) else 1
        return 3 if file.startswith(_STANDARD_LIBRARY) else 0

    if not frames:
        return ""
    file, line, function = min(reversed(frames), key=lambda frame: library_level(frame[0]))
    return _encoded(f"{os.path.basename(file)}:{line} in {function}")[:_MAX_LOCATION_BYTES].decode(errors="ignore")


def _last_lines(text: bytes) -> bytes:
    """The agent recognises a secret by its start, so a line may lose only its end."""
    start = text.rfind(b"\n", 0, max(0, len(text) - _MAX_TRACEBACK_BYTES)) + 1
    following = text.find(b"\n", start, len(text) - 1) + 1
    if following and len(text) - start > _MAX_TRACEBACK_BYTES:
        start = following
    return text[start : start + _MAX_TRACEBACK_BYTES]


def _encoded(text: str) -> bytes:
    return re.sub(r"[\x00-\x08\x0b-\x1f]", "", text).encode(errors="replace")
