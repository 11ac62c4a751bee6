"""Groups form on hosts as distributions and networks leave them: two of them, in namespaces that this test makes."""

import ctypes
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from harness import BACKEND, run

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("ip") is None, reason="network namespaces need root and the ip command"
)

CLONE_NEWNS, CLONE_NEWUTS, CLONE_NEWNET = 0x20000, 0x4000000, 0x40000000
MS_BIND, MS_REC, MS_PRIVATE = 0x1000, 0x4000, 0x40000

# What the installers of Debian and Ubuntu write: the own name leads nowhere else.
OWN_NAME_IS_LOOPBACK = (
    ["10.9.0.1/24", "10.9.0.2/24"],
    ["127.0.0.1 localhost\n127.0.1.1 node0\n", "127.0.0.1 localhost\n10.9.0.1 node0\n127.0.1.1 node1\n"],
)
IPV6_ALONE = (
    ["fd00:9::1/64", "fd00:9::2/64"],
    ["::1 localhost\nfd00:9::1 node0\nfd00:9::2 node1\n"] * 2,
)


def ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True)


@pytest.fixture
def spaces() -> Iterator[list[str]]:
    """Two network namespaces with a cable between them, whose ends are called as they are."""
    names = [f"ff{os.getpid() % 1000000}n{number}" for number in range(2)]
    try:
        for name in names:
            ip("netns", "add", name)
            ip("-n", name, "link", "set", "lo", "up")
        ends = [["name", name, "netns", name] for name in names]
        ip("link", "add", *ends[0], "type", "veth", "peer", *ends[1])
        yield names
    finally:
        for name in names:
            subprocess.run(["ip", "netns", "del", name], check=False)


def enter(space: str, host: str, hosts: Path) -> None:
    """Makes this process one of that host: its network, its name, its /etc/hosts."""
    libc = ctypes.CDLL(None, use_errno=True)

    def check(result: int) -> None:
        assert result == 0, os.strerror(ctypes.get_errno())

    with open(f"/run/netns/{space}") as file:
        check(libc.setns(file.fileno(), CLONE_NEWNET))
    check(libc.unshare(CLONE_NEWNS | CLONE_NEWUTS))
    check(libc.mount(b"none", b"/", None, MS_REC | MS_PRIVATE, None))
    check(libc.mount(bytes(hosts), b"/etc/hosts", None, MS_BIND, None))
    socket.sethostname(host)


@pytest.mark.parametrize(
    ("addresses", "hosts"), [OWN_NAME_IS_LOOPBACK, IPV6_ALONE], ids=["own name is 127.0.1.1", "IPv6 alone"]
)
def test_hosts_find_each_other(spaces: list[str], tmp_path: Path, addresses: list[str], hosts: list[str]) -> None:
    for number, (space, address) in enumerate(zip(spaces, addresses, strict=True)):
        ip("-n", space, "addr", "add", address, "dev", space, *(["nodad"] if ":" in address else []))
        ip("-n", space, "link", "set", space, "up")
        (tmp_path / str(number)).write_text(hosts[number])

    def body(rank: int) -> float:
        enter(spaces[rank], f"node{rank}", tmp_path / str(rank))
        # As torchrun gives it: the name of the first host.
        os.environ.update(MASTER_ADDR="node0", MASTER_PORT="29500")
        dist.init_process_group(BACKEND, timeout=timedelta(seconds=20))
        tensor = torch.ones(100_000)
        dist.all_reduce(tensor)
        return tensor[-1].item()

    assert run(2, body, init=False) == [2.0, 2.0]


def test_the_family_of_addresses_can_be_chosen_and_tcp_beside_adapters_is_told(spaces: list[str], tmp_path: Path) -> None:
    for number, space in enumerate(spaces):
        ip("-n", space, "addr", "add", OWN_NAME_IS_LOOPBACK[0][number], "dev", space)
        ip("-n", space, "addr", "add", IPV6_ALONE[0][number], "dev", space, "nodad")
        ip("-n", space, "link", "set", space, "up")
    (tmp_path / "hosts").write_text("127.0.0.1 localhost\n10.9.0.1 node0\n10.9.0.2 node1\n")

    def body(rank: int) -> tuple[bool, str]:
        enter(spaces[rank], f"node{rank}", tmp_path / "hosts")
        # As a container has it that sees its host's adapter and may not use it.
        assert ctypes.CDLL(None).mount(b"none", b"/sys/class", b"tmpfs", 0, None) == 0
        os.makedirs("/sys/class/infiniband/mlx5_0")
        os.environ.update(MASTER_ADDR="node0", MASTER_PORT="29500", NCCL_SOCKET_FAMILY="AF_INET6")
        dist.init_process_group("ffreduce", timeout=timedelta(seconds=20))
        connections = Path("/proc/self/net/tcp6").read_text()
        dist.barrier(dist.new_group([0, 1]))
        return " 090000FD" in connections, Path("/proc/self/fd/2").read_text()  # fd00:9::, as the kernel writes it

    for by_ipv6, log in run(2, body, init=False):
        assert by_ipv6
        assert log.count("ffreduce: using TCP between nodes although this machine has RDMA adapters: ") == 1, log
