"""The thread of each rank that notices a hang and says who is to blame.

It sleeps but for a look at the status pages, four times a second. A rank that has waited for a second tells the desk: the first
rank that answers. That one asks all ranks where they are and writes the report. Ranks talk in datagrams of their own, so that a
stopped process that holds the store, or a broken group, holds nothing up. A thread that waited for torch's store would also
abort the process at its end.
"""

import atexit
import dataclasses
import hmac
import json
import os
import secrets
import socket
import sys
import threading
import time
from typing import Any

import torch.distributed as dist

from .._address import bind
from .hang import Place, Reports, Wait, explain
from .hang_look import Look, Trace, machine, outside
from .world import gather

__all__ = ["watch"]

_LOOK_EVERY = 0.25
_LONG = 1.0
"""Seconds that a rank waits before it says so."""
_ANSWER = 0.4
"""Seconds within which a rank says where it is, if it can."""
_AGAIN = 0.1
"""Seconds after which a datagram may be lost."""
_REMIND = 1.0
"""Seconds after which one who still waits says so again; who does not say so three times does not wait any more."""

_watcher: "_Watcher | None" = None


def watch() -> None:
    """From now on hangs of all ranks' group are reported. To be called by all ranks, of the thread that trains."""
    global _watcher
    if dist.get_world_size() == 1 or (_watcher and _watcher.group is dist.group.WORLD):
        return
    if _watcher:
        _watcher.stop()
    _watcher = _Watcher()
    _watcher.start()


class _Watcher(threading.Thread):
    def __init__(self) -> None:
        super().__init__(name="firefly.scale watches for hangs", daemon=True)
        self.group, self._rank = dist.group.WORLD, dist.get_rank()
        self._socket, host = bind(socket.SOCK_DGRAM)
        self._look, self._trace, self._ended = Look(), Trace(), False
        process = (os.getpid(), self._trace.file)
        mine = (host, self._socket.getsockname()[1], machine(), process, secrets.token_bytes(16))
        everyone = gather(mine)
        master = os.environ.get("MASTER_ADDR", "")
        self._peers = [(host or master, port) for host, port, *_ in everyone]
        self._near = {rank: process for rank, (_, _, where, process, _) in enumerate(everyone) if where == mine[2]}
        self._secret = everyone[0][4]
        # As one who waits: the operation that the desk was told of, since when it lasts, who that is, whether it has heard, and
        # when to tell again.
        self._told: tuple[str, int] | None = None
        self._since = 0.0
        self._desk, self._heard, self._tell_again = 0, False, 0.0
        # As the desk: who waits, and when they said so; the answers of a round, until when they may come, and when to ask the
        # silent ones again.
        self._waiting: dict[int, float] = {}
        self._places: dict[int, Place] = {}
        self._desks: set[int] = set()
        self._seen_outside: dict[int, Place] = {}
        self._round, self._until, self._repeat = 0, 0.0, 0.0
        # What it has said, and when to look again at what is not news yet.
        self._reports, self._next = Reports(), 0.0
        atexit.register(self.stop)

    def stop(self) -> None:
        atexit.unregister(self.stop)
        self._ended = True
        self._send(self._rank, "stop")
        self.join(1)

    def run(self) -> None:
        look = time.monotonic()
        while not self._ended and dist.group.WORLD is self.group:
            times = [at for at in (look, self._tell_again, self._repeat, self._next) if at]
            self._socket.settimeout(max(0.001, min(times) - time.monotonic()))
            self._receive()
            now = time.monotonic()
            if now >= look:
                look = now + _LOOK_EVERY
                self._look_at_self()
                for rank in [rank for rank, said in self._waiting.items() if now > said + 3 * _REMIND]:
                    self._goes_on(rank)
            if self._tell_again and now >= self._tell_again:
                self._desk = (self._desk + (not self._heard)) % len(self._peers)
                self._tell()
            if self._repeat and now >= self._repeat:
                self._ask()
            if self._next and now >= self._next:
                self._begin()
        if self._told:  # the program has ended soon after
            self._reports.goes_on(time.monotonic() - self._since)
            _say(self._reports.end())
        self._socket.close()
        os.close(self._trace.file)

    # One who waits.

    def _look_at_self(self) -> None:
        self._trace.leave(self._look.frame())
        wait = self._look.wait()
        now = (wait.group, wait.number) if wait and wait.seconds >= _LONG else None
        if self._told and now != self._told:
            self._told, self._tell_again = None, 0.0
            self._send(self._desk, "on", time.monotonic() - self._since)
        if wait and now and not self._told and not self._look.computes():
            self._told, self._since, self._desk = now, time.monotonic() - wait.seconds, 0
            self._tell()

    def _tell(self) -> None:
        while self._desk in self._near and outside(*self._near[self._desk]):
            self._desk = (self._desk + 1) % len(self._peers)
        self._heard, self._tell_again = False, time.monotonic() + _AGAIN
        self._send(self._desk, "waits")

    # The desk.

    def _begin(self) -> None:
        """Asks all ranks where they are."""
        self._round += 1
        self._places, self._desks, self._seen_outside, self._next = {}, set(), {}, 0.0
        self._until = time.monotonic() + _ANSWER
        self._ask()

    def _ask(self) -> None:
        silent = [rank for rank in range(len(self._peers)) if rank not in self._places]
        now = time.monotonic()
        for rank in silent:
            if rank in self._near and (place := outside(*self._near[rank])):
                self._seen_outside[rank] = place
        if now >= self._until or all(rank in self._seen_outside for rank in silent):
            return self._conclude()
        self._repeat = now + _AGAIN
        for rank in silent:
            self._send(rank, "ask", self._round)

    def _conclude(self) -> None:
        self._repeat = 0.0
        for rank in range(len(self._peers)):
            if rank not in self._places:
                place = self._seen_outside.get(rank)
                if place is None and rank in self._near:
                    place = outside(*self._near[rank], silent=True)
                self._places[rank] = place or Place("does not respond: it is stopped, or its machine is unreachable")
        hang = explain(self._places)
        # A rank that was stopped may find old calls for help, which another one has seen to.
        if hang is None or self._rank not in self._desks:
            return
        text, again = self._reports.add(hang)
        if again:
            self._next = time.monotonic() + again
        _say(text)

    def _goes_on(self, rank: int, waited: float = 0.0) -> None:
        self._waiting.pop(rank, None)
        self._reports.goes_on(waited)
        if not self._waiting:
            self._next = 0.0
            _say(self._reports.end())

    # Datagrams: a code that only the run's ranks can make, then JSON.

    def _send(self, rank: int, kind: str, *more: Any) -> None:
        data = json.dumps([kind, self._rank, *more]).encode()
        try:
            self._socket.sendto(hmac.digest(self._secret, data, "sha256") + data, self._peers[rank])
        except OSError:  # as if it were lost
            pass

    def _receive(self) -> None:
        try:
            data = self._socket.recv(1 << 16)
        except OSError:  # nothing came, or a peer's port is closed
            return
        if not hmac.compare_digest(data[:32], hmac.digest(self._secret, data[32:], "sha256")):
            return
        kind, rank, *more = json.loads(data[32:])
        if kind == "waits":
            self._send(rank, "heard")
            self._waiting[rank] = time.monotonic()
            known = self._places.get(rank)
            if not self._repeat and not self._next and not (self._reports.open and known and known.wait):
                self._begin()
        elif kind == "heard":
            if self._told:
                self._heard, self._tell_again = True, time.monotonic() + _REMIND
        elif kind == "on":
            self._goes_on(rank, *more)
        elif kind == "ask":
            near = [(other, place.doing, place.line) for other, at in self._near.items() if (place := outside(*at))]
            self._send(rank, "at", *more, dataclasses.asdict(self._look.place()), self._desk, near)
        elif kind == "at" and more[0] == self._round and self._repeat:
            _, place, desk, near = more
            wait = place.pop("wait")
            self._places[rank] = Place(**place, wait=wait and Wait(**wait))
            if wait:
                self._desks.add(desk)
            self._seen_outside |= {other: Place(doing, line) for other, doing, line in near}
            if len(self._places) == len(self._peers):
                self._conclude()


def _say(text: str | None) -> None:
    if text:
        print(f"firefly.scale: {text}", file=sys.stderr, flush=True)
