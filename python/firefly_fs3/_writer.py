"""Writers, and their completion by `close`, by garbage collection and at exit.

Finalisers write and close files while the interpreter clears other modules. So the code that they reach uses only
this module's own names, and no Python code of the standard library.
"""

import atexit
import builtins
import gc
import io
import os
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from errno import EBADF, EIO
from functools import cache
from itertools import count
from opcode import opmap
from os import getpid
from os import write as write_descriptor
from sys import _getframe, exc_info, is_finalizing
from threading import Lock, get_ident, main_thread
from types import FrameType
from typing import Any, NoReturn
from warnings import warn
from weakref import WeakSet, WeakValueDictionary

from ._client import library

# The interpreter clears the original before it runs the last finalisers.
globals()["__builtins__"] = vars(builtins).copy()

Codec = Callable[..., Any]
STDERR = 2
# The instruction that calls `__exit__` with an exception.
WITH_EXCEPT_START = opmap["WITH_EXCEPT_START"]
# The packages whose context managers stand for a file. Any other `__exit__` that calls `close` means to keep it.
FILE_WRAPPERS = (__package__, "contextlib", "fsspec", "pandas")


def _failure_of_with_block() -> BaseException | None:
    """The error with which a `with` statement among the callers is ending.

    Only the stack shows it, because wrappers such as `fsspec.open` and TextIOWrapper call `close` in either case.
    """
    exception = exc_info()[1]
    # Click and Typer end a command with an exception that has `exit_code`.
    status = exception.code if isinstance(exception, SystemExit) else getattr(exception, "exit_code", 1)
    is_success = status in (0, None)
    if exception is None or is_success or isinstance(exception, (GeneratorExit, StopIteration, StopAsyncIteration)):
        return None
    frame: FrameType | None = _getframe()
    while frame is not None and frame.f_code.co_code[frame.f_lasti] != WITH_EXCEPT_START:
        if frame.f_globals.get("__name__", "").partition(".")[0] not in FILE_WRAPPERS:
            return None
        frame = frame.f_back
    return None if frame is None else exception


class _Destination:
    """The state that the outputs of one path share."""

    newest_commit = -1


class Output(io.RawIOBase):
    """A file that is being written, with its codec.

    `_outputs` keeps both alive, so that the garbage collector cannot finalise them before the wrappers above them.
    """

    def __init__(
        self, state: str | None, path: str, mode: str, autocommit: bool, codec: Codec | None, permissions: int
    ) -> None:
        self._client, self.path, self.mode, self.appends = library().Client(state), path, mode, mode == "ab"
        self._autocommit, self._exception_at_open = autocommit or self.appends, exc_info()[1]
        self._has_file = False
        self._error: OSError | None = None
        self._encoder: Any = None
        self._serial, self.is_abandoned = next(_serials), False
        self._permissions = permissions
        self._destination = _Destination() if self.appends else _destinations.setdefault((state, path), _Destination())
        self._open()
        if codec is not None:
            try:
                self._encoder = codec(self, mode=mode[0])
            except BaseException:
                self.discard()
                raise

    def _open(self) -> None:
        _wrap_os_exit()
        if self.appends:
            self._file = self._client.append(self.path)
        else:
            self._file = self._client.create(self.path, replace=self.mode == "wb", mode=self._permissions)
        self._has_file, self._pid, self._thread, self._lock = True, getpid(), get_ident(), Lock()
        _outputs.add(self)

    def _is_open(self) -> bool:
        return self._has_file and self._pid == getpid()

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._file.tell()

    def write(self, data: Any) -> int:
        """Writes encoded data."""
        if not self._is_open():
            raise ValueError("I/O operation on closed file")
        with self._lock:
            return self._file.write(data)

    def encode(self, data: Any) -> int:
        """Writes the program's data."""
        if self._pid != getpid():
            if not self.appends or self._encoder is not None:
                raise OSError(EBADF, f"cannot write {self.path}: it was opened before a fork; open it in the child")
            self._open()
        if self._encoder is not None and self._encoder.closed and self._is_open():
            self._report_loss("a finaliser wrote after the compressed stream had ended at exit")
        try:
            return (self._encoder or self).write(data)
        except OSError as error:
            self._fail(error)
            raise
        except KeyboardInterrupt:
            if self._encoder is not None:
                self._fail(OSError(EIO, "the compression was interrupted"))
            raise

    def position(self) -> int:
        """The number of bytes before compression, if the codec knows it."""
        return (self._encoder or self).tell()

    def sync(self) -> None:
        """Makes appended data durable. A new file is invisible until its commit, so it needs no sync."""
        if self.appends and self._is_open():
            try:
                if self._encoder is not None and not self._encoder.closed:
                    self._encoder.flush()
                self._file.sync()
            except OSError as error:
                self._fail(error)
                raise

    def _fail(self, error: OSError) -> None:
        # A copy, because the traceback would keep the program's objects alive.
        self._error = self._error or OSError(error.errno, error.strerror)
        # Python ignores exceptions of finalisers and exit handlers.
        if self.is_abandoned or is_finalizing() or not main_thread().is_alive():
            self._report_loss(error)

    def _report_loss(self, cause: object) -> None:
        self._client.note_loss()
        message = f"fs3://{self.path} was not written completely: {cause}; the exit status will be 1\n"
        write_descriptor(STDERR, message.encode(errors="replace"))

    def _end_encoding(self) -> None:
        if self._encoder is not None and not self._encoder.closed:
            self._encoder.close()

    def _release(self, commit: bool) -> None:
        if self._is_open():
            # A KeyboardInterrupt can come before or after the call. So the file stays, and the call can be repeated.
            try:
                self._file.close(commit)
            except OSError:
                self._forget_file()
                raise
            self._forget_file()

    def _forget_file(self) -> None:
        self._has_file = False
        _outputs.discard(self)

    def commit(self) -> None:
        try:
            if self._error is not None and not self.appends:
                raise OSError(self._error.errno, f"cannot complete {self.path}: {self._error.strerror}; write it again")
            if self._is_open():
                self._end_encoding()
                self._release(commit=True)
                self._destination.newest_commit = max(self._destination.newest_commit, self._serial)
        except (KeyboardInterrupt, SystemExit):
            # A signal handler has raised this, and the program may call `close` again.
            if self._encoder is not None:
                self._fail(OSError(EIO, "the compression was interrupted"))
            raise
        except BaseException as error:
            self._discard_quietly()
            if isinstance(error, OSError):
                self._fail(error)
            raise

    @property
    def _is_outdated(self) -> bool:
        """A writer that the program has forgotten must not replace a newer file when it is freed."""
        return self._destination.newest_commit > self._serial

    def discard(self) -> None:
        try:
            # Otherwise the codec's finaliser would write to the closed file.
            if self._is_open():
                self._end_encoding()
        finally:
            self._release(commit=False)

    def _discard_quietly(self) -> None:
        try:
            self.discard()
        except OSError:
            # The cause matters more than a temporary file that stays.
            return

    def _discard_because(self, cause: str) -> None:
        self._error = self._error or OSError(EIO, cause)
        self._discard_quietly()
        warn(f"fs3://{self.path} was not written: {cause}", RuntimeWarning, stacklevel=4)

    def end(self) -> None:
        """Handles the end of the program's writes."""
        ignored, self._exception_at_open = self._exception_at_open, None
        if not self._is_open():
            return
        # The garbage collector may run during any unrelated `with` statement.
        failure = None if self.appends or self.is_abandoned else _failure_of_with_block()
        if failure is not None and failure is not ignored:
            self._discard_because(f"its `with` block raised {type(failure).__name__}")
            # The program has seen the exception. If it continues a transaction, that commits the other files.
            self._error = None
        elif self.is_abandoned and self._is_outdated:
            self._discard_quietly()
        elif self._autocommit:
            self.commit()

    def abandon(self) -> None:
        """As `end`, for a finaliser. `commit` reports a failure."""
        self.is_abandoned = True
        try:
            self.end()
        except OSError:
            return

    def prepare_exit(self, has_crashed: bool, other_threads: set[int]) -> None:
        """Discards the file unless the library may complete it. It stays open, because finalisers may still write."""
        if self.appends:
            cause = None
        elif has_crashed:
            self._discard_because("the program ended with an exception before closing it")
            return
        elif self._is_outdated:
            self._discard_quietly()
            return
        elif not self._autocommit:
            cause = "its transaction was never completed"
        elif self._thread in other_threads:
            cause = "the thread that opened it was still running at exit"
        else:
            cause = self._error.strerror if self._error else None
        if cause:
            self._report_loss(cause)
            self._release(commit=False)
        else:
            # Codecs need their modules, which may be cleared before the finalisers run.
            self._end_encoding()


class _Completion:
    """Completes a file when its writer is freed.

    In a reference cycle, a writer's finaliser may run before those of its wrappers, which still have data. An object
    that the finaliser creates is freed only after all of them.
    """

    def __init__(self, output: Output) -> None:
        self._output = output

    def __del__(self) -> None:
        self._output.abandon()


class Writer(io.BufferedIOBase):
    """A sequential writer. The client buffers the data.

    With "wb" and "xb", the file gets its name when it is closed or garbage collected. With "ab", writes go to the file.
    """

    _output: Output

    def __init__(
        self, state: str | None, path: str, mode: str, autocommit: bool, codec: Codec | None, permissions: int
    ) -> None:
        self.path, self.mode, self._is_muted = path, mode, False
        self._output = Output(state, path, mode, autocommit, codec, permissions)
        _writers.add(self)

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._output.position()

    def write(self, data: Any) -> int:
        if self.closed:
            raise ValueError("I/O operation on closed file")
        return len(data) if self._is_muted else self._output.encode(data)

    def flush(self) -> None:
        self._output.sync()

    def commit(self) -> None:
        """Gives the file its name. fsspec calls this at the end of a transaction."""
        if not self.closed:
            for wrapper in _wrappers([self]):
                wrapper.flush()
        self._output.commit()

    def discard(self) -> None:
        """Removes what was written, and leaves the destination unchanged. Appended data stays."""
        self._output.discard()

    def close(self) -> None:
        if not self.closed:
            # After a KeyboardInterrupt the file stays open, so that another `close` completes it.
            try:
                self._output.end()
            except Exception:
                super().close()
                raise
            super().close()

    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise ValueError(f"cannot pickle the writer of {self.path}; pass the path and open it in the other process")

    def _dealloc_warn(self, source: object) -> None:
        """TextIOWrapper and BufferedWriter call this before `close` if they are being garbage collected."""
        self._output.is_abandoned = True

    def __del__(self) -> None:
        if hasattr(self, "_output") and not self.closed:
            self._completion = _Completion(self._output)


_serials = count()
_outputs: set[Output] = set()
_destinations: WeakValueDictionary[tuple[str | None, str], _Destination] = WeakValueDictionary()
_writers: WeakSet[Writer] = WeakSet()


def _wrappers(files: Iterable[Any], kinds: tuple[type, ...] = (io.TextIOWrapper, io.BufferedWriter)) -> list[Any]:
    """The streams that write to these files, outermost first. The search visits every object of the process."""
    files = [file for file in files if not file.closed]
    if not files:
        return []
    # `isinstance` would run the code of proxy objects.
    direct = [stream for stream in gc.get_referrers(*files) if issubclass(type(stream), kinds)]
    return _wrappers(direct, kinds) + direct


def _prepare_exit(has_crashed: bool) -> None:
    for output in list(_outputs):
        output.is_abandoned = True
    for wrapper in _wrappers(_writers):
        # The output reports a failed write itself. A ValueError means that it was discarded earlier.
        with suppress(OSError, ValueError):
            wrapper.flush()
    other_threads = set(sys._current_frames()) - {get_ident()}
    for output in list(_outputs):
        try:
            output.prepare_exit(has_crashed, other_threads)
        except OSError as error:
            output._fail(error)
            output._discard_quietly()
        except RuntimeWarning:
            # The program turns warnings into errors, and is failing anyway.
            continue


class _ExitHook:
    """Runs after all exit handlers, whenever they were registered: `atexit` frees their arguments last."""

    def __del__(self) -> None:
        # Consoles and test runners set this too, but their traceback does not start at the top of the stack.
        traceback = getattr(sys, "last_traceback", None)
        _prepare_exit(traceback is not None and traceback.tb_frame.f_back is None and not hasattr(sys, "ps1"))
        # The interpreter clears only the modules that it finds here.
        sys.modules.pop(__name__, None)


@cache
def _wrap_os_exit() -> None:
    """Forked workers of multiprocessing end with `os._exit`, which runs neither exit handlers nor finalisers."""
    original = os._exit

    def _exit(status: int) -> NoReturn:
        try:
            if status == 0:
                # The status stays 1 if this is interrupted.
                status = 1
                _prepare_exit(has_crashed=False)
                status = library().finish()
        finally:
            original(status)

    os._exit = _exit


def _after_fork() -> None:
    """Drops the text that the parent will write itself. Unbuffered, the child's own text is written or refused."""
    _outputs.clear()
    writers = list(_writers)
    for writer in writers:
        writer._is_muted = True
    try:
        for wrapper in _wrappers(writers, (io.TextIOWrapper,)):
            wrapper.reconfigure(write_through=True)
    finally:
        for writer in writers:
            writer._is_muted = False


atexit.register(id, _ExitHook())
os.register_at_fork(after_in_child=_after_fork)
