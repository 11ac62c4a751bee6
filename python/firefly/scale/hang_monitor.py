"""The thread in each rank that detects hangs and reports their cause.

It polls the status pages four times a second. A rank that has waited for a second notifies the coordinator,
which is the first rank that responds. The coordinator queries all ranks and prints the report.

Ranks use their own datagrams, so a broken group or a stopped store host cannot block them. A thread that waited
on torch's store would also abort the process at exit.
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
from .hang import MIN_WAIT_SECONDS, RankStatus, Reports, Wait, explain
from .hang_probe import LastLine, Probe, inspect_process, machine
from .world import gather

__all__ = ["monitor_hangs"]

_POLL_INTERVAL = 0.25
_REPLY_TIMEOUT = 0.4
"""Seconds that a rank has to report its status."""
_RESEND_AFTER = 0.1
"""Seconds after which a datagram counts as lost."""
_REMINDER_INTERVAL = 1.0
"""Seconds between the reminders of a waiting rank. After three missed reminders it no longer counts as waiting."""

_monitor: "_Monitor | None" = None


def monitor_hangs() -> None:
    """Starts to report hangs of the default group. All ranks must call it from their training thread."""
    global _monitor
    if dist.get_world_size() == 1 or (_monitor and _monitor.group is dist.group.WORLD):
        return
    if _monitor:
        _monitor.stop()
    # The scheduler diagnoses ranks that have the probe. A second report could name another suspect.
    probe = getattr(sys.modules.get("_firefly_probe"), "probe", None)
    _monitor = None if all(gather(getattr(probe, "trainer", None) is not None)) else _Monitor()
    if _monitor:
        _monitor.start()


class _Monitor(threading.Thread):
    def __init__(self) -> None:
        super().__init__(name="firefly.scale hang monitor", daemon=True)
        self.group, self._rank = dist.group.WORLD, dist.get_rank()
        self._socket, host = bind(socket.SOCK_DGRAM)
        self._probe, self._last_line, self._ended = Probe(), LastLine(), False
        process = (os.getpid(), self._last_line.file)
        mine = (host, self._socket.getsockname()[1], machine(), process, secrets.token_bytes(16))
        everyone = gather(mine)
        master = os.environ.get("MASTER_ADDR", "")
        self._peers = [(host or master, port) for host, port, *_ in everyone]
        self._local = {rank: process for rank, (_, _, where, process, _) in enumerate(everyone) if where == mine[2]}
        self._secret = everyone[0][4]
        # As a waiting rank: the operation that the coordinator was notified of, its start, the coordinator, whether it
        # has acknowledged, and the time of the next notification.
        self._notified: tuple[str, int] | None = None
        self._since = 0.0
        self._coordinator, self._acknowledged, self._notify_at = 0, False, 0.0
        # As the coordinator: the waiting ranks with their last notification, and the replies and timers of a round.
        self._waiting: dict[int, float] = {}
        self._places: dict[int, RankStatus] = {}
        self._coordinators: set[int] = set()
        self._inspected: dict[int, RankStatus] = {}
        self._round, self._round_deadline, self._resend_at = 0, 0.0, 0.0
        # The printed reports, and when to check a hang that is not worth a report yet.
        self._reports, self._recheck_at = Reports(), 0.0
        atexit.register(self.stop)

    def stop(self) -> None:
        atexit.unregister(self.stop)
        self._ended = True
        self._send(self._rank, "stop")
        self.join(1)

    def run(self) -> None:
        next_poll = time.monotonic()
        while not self._ended and dist.group.WORLD is self.group:
            times = [at for at in (next_poll, self._notify_at, self._resend_at, self._recheck_at) if at]
            self._socket.settimeout(max(0.001, min(times) - time.monotonic()))
            self._receive()
            now = time.monotonic()
            if now >= next_poll:
                next_poll = now + _POLL_INTERVAL
                self._poll()
                for rank in [
                    rank for rank, notified in self._waiting.items() if now > notified + 3 * _REMINDER_INTERVAL
                ]:
                    self._wait_ended(rank)
            if self._notify_at and now >= self._notify_at:
                self._coordinator = (self._coordinator + (not self._acknowledged)) % len(self._peers)
                self._notify()
            if self._resend_at and now >= self._resend_at:
                self._query()
            if self._recheck_at and now >= self._recheck_at:
                self._start_round()
        if self._notified:  # the program ended right after the wait
            self._reports.wait_ended(time.monotonic() - self._since)
            _print(self._reports.end())
        self._socket.close()
        os.close(self._last_line.file)

    # The waiting rank.

    def _poll(self) -> None:
        self._last_line.update(self._probe.frame())
        wait = self._probe.wait()
        now = (wait.group, wait.number) if wait and wait.seconds >= MIN_WAIT_SECONDS else None
        if self._notified and now != self._notified:
            self._notified, self._notify_at = None, 0.0
            self._send(self._coordinator, "on", time.monotonic() - self._since)
        if wait and now and not self._notified and (wait.on_device or not self._probe.computes()):
            self._notified, self._since, self._coordinator = now, time.monotonic() - wait.seconds, 0
            self._notify()

    def _notify(self) -> None:
        while self._coordinator in self._local and inspect_process(*self._local[self._coordinator]):
            self._coordinator = (self._coordinator + 1) % len(self._peers)
        self._acknowledged, self._notify_at = False, time.monotonic() + _RESEND_AFTER
        self._send(self._coordinator, "waits", self._notified)

    # The coordinator.

    def _start_round(self) -> None:
        """Queries the status of all ranks."""
        self._round += 1
        self._places, self._coordinators, self._inspected, self._recheck_at = {}, set(), {}, 0.0
        self._round_deadline = time.monotonic() + _REPLY_TIMEOUT
        self._query()

    def _query(self) -> None:
        silent = [rank for rank in range(len(self._peers)) if rank not in self._places]
        now = time.monotonic()
        for rank in silent:
            if rank in self._local and (status := inspect_process(*self._local[rank])):
                self._inspected[rank] = status
        if now >= self._round_deadline or all(rank in self._inspected for rank in silent):
            return self._conclude()
        self._resend_at = now + _RESEND_AFTER
        for rank in silent:
            self._send(rank, "ask", self._round)

    def _conclude(self) -> None:
        self._resend_at = 0.0
        for rank in range(len(self._peers)):
            if rank not in self._places:
                status = self._inspected.get(rank)
                if status is None and rank in self._local:
                    status = inspect_process(*self._local[rank], silent=True)
                self._places[rank] = status or RankStatus(
                    "does not respond: it is stopped, or its machine is unreachable"
                )
        hang = explain(self._places)
        # A rank that was stopped may find old notifications that another coordinator has handled.
        if hang is None or self._rank not in self._coordinators:
            return
        text, again = self._reports.add(hang)
        if again:
            self._recheck_at = time.monotonic() + again
        _print(text)

    def _wait_ended(self, rank: int, waited: float = 0.0) -> None:
        self._waiting.pop(rank, None)
        self._reports.wait_ended(waited)
        if not self._waiting:
            self._recheck_at = 0.0
            _print(self._reports.end())

    # A datagram is an HMAC with the run's secret, followed by JSON.

    def _send(self, rank: int, kind: str, *details: Any) -> None:
        data = json.dumps([kind, self._rank, *details]).encode()
        try:
            self._socket.sendto(hmac.digest(self._secret, data, "sha256") + data, self._peers[rank])
        except OSError:  # treated as a lost datagram
            pass

    def _receive(self) -> None:
        try:
            data = self._socket.recv(1 << 16)
        except OSError:  # nothing came, or a peer's port is closed
            return
        if not hmac.compare_digest(data[:32], hmac.digest(self._secret, data[32:], "sha256")):
            return
        kind, rank, *details = json.loads(data[32:])
        if kind == "waits":
            self._send(rank, "heard")
            known = self._places.get(rank)
            if known and known.wait and [known.wait.group, known.wait.number] != details[0] and not self._resend_at:
                # The rank has continued since. Its notice of that went to another coordinator, or was lost.
                self._waiting, self._places = {}, {}
                self._wait_ended(rank)
            self._waiting[rank] = time.monotonic()
            if not self._resend_at and not self._recheck_at and not (self._reports.open and known and known.wait):
                self._start_round()
        elif kind == "heard":
            if self._notified:
                self._acknowledged, self._notify_at = True, time.monotonic() + _REMINDER_INTERVAL
        elif kind == "on":
            self._wait_ended(rank, *details)
        elif kind == "ask":
            local = [
                (other, status.activity, status.line)
                for other, at in self._local.items()
                if (status := inspect_process(*at))
            ]
            self._send(rank, "at", *details, dataclasses.asdict(self._probe.status()), self._coordinator, local)
        elif kind == "at" and details[0] == self._round and self._resend_at:
            _, status, coordinator, local = details
            wait = status.pop("wait")
            self._places[rank] = RankStatus(**status, wait=wait and Wait(**wait))
            if wait:
                self._coordinators.add(coordinator)
            self._inspected |= {other: RankStatus(activity, line) for other, activity, line in local}
            if len(self._places) == len(self._peers):
                self._conclude()


def _print(text: str | None) -> None:
    if text:
        print(f"firefly.scale: {text}", file=sys.stderr, flush=True)
