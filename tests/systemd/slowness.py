"""Slow links and slow CPUs for a lab's machines. They need neither netem nor much CPU time. A reboot ends them."""

import fcntl
import os
import select
import struct
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness import attempt, in_background, run
from lab import MTU, LabMachine

TUNSETIFF = 0x400454CA
IFF_TAP_NO_PI = 0x1002


@contextmanager
def tap(bridge: str) -> Iterator[int]:
    with open("/dev/net/tun", "r+b", buffering=0) as device:
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", f"tap-{bridge}".encode(), IFF_TAP_NO_PI))
        run("ip", "link", "set", f"tap-{bridge}", "mtu", str(MTU), "master", bridge, "up")
        yield device.fileno()


@contextmanager
def latency(machine: LabMachine, round_trip_seconds: float) -> Iterator[None]:
    """Moves the machine to a second switch, whose uplink delays every frame."""
    run("ip", "link", "add", "remote", "up", "mtu", str(MTU), "type", "bridge")
    in_flight: deque[tuple[float, int, bytes]] = deque()

    def forward() -> None:
        timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else 0.1
        for source in select.select([near, far], [], [], timeout)[0]:
            due = time.monotonic() + round_trip_seconds / 2
            in_flight.append((due, far if source == near else near, os.read(source, 2 * MTU)))
        while in_flight and in_flight[0][0] <= time.monotonic():
            os.write(*in_flight.popleft()[1:])

    try:
        with tap("switch") as near, tap("remote") as far, in_background(forward):
            run("ip", "link", "set", machine.name, "master", "remote")
            yield
    finally:
        run("ip", "link", "set", machine.name, "master", "switch")
        run("ip", "link", "delete", "remote")


@contextmanager
def saturation(machine: LabMachine, sender: LabMachine) -> Iterator[None]:
    """TCP streams keep the queue of the machine's switch port full."""
    run("tc", "qdisc", "add", "dev", machine.name, "root", "tbf", "rate", "40mbit", "burst", "64k", "latency", "100ms")
    ends = {"receive": machine, "send": sender}
    try:
        for role, end in ends.items():
            end.run(f"systemd-run --collect --unit flood-{role} python3 /opt/test/flood.py {role} {machine.address}")
        yield
    finally:
        for role, end in ends.items():
            end.attempt(f"systemctl stop flood-{role}")
        attempt("tc", "qdisc", "delete", "dev", machine.name, "root")


@contextmanager
def cpu_starvation(machine: LabMachine) -> Iterator[None]:
    """The machine's processes run for a quarter of the time. Busy loops would slow all machines of the host."""
    hierarchy = run("findmnt", "--types", "cgroup2", "--first-only", "--noheadings", "--output", "TARGET")
    freezer = Path(hierarchy, machine.cgroup, "cgroup.freeze")

    def pause() -> None:
        freezer.write_text("1")
        time.sleep(0.3)
        freezer.write_text("0")
        time.sleep(0.1)

    with in_background(pause):
        yield
