#!/usr/bin/env python3
"""All-reduces between nodes whose links have a known speed, against iperf3 on the same links.

    tests/bench/links.py --ff FF [--gbit 1 5] [--nodes 4] [--rounds 5] [--algorithms] [--json FILE]
    tests/bench/links.py --ff FF --gbit 1 --tune FILE      measures the table of algorithms there

Every node is a network namespace with one link to a switch; `tc` limits the link in both directions, with the
buffer of a cheap switch. Two measurements alternate: all nodes send to the next one with iperf3, which gives
the link throughput, and all ranks reduce 64 MiB. An all-reduce over n nodes must carry 2 (n-1)/n of its message over
each link, so bus bandwidth over iperf3's goodput is the part of the bound that is reached. The links' own
counters say what went over them. Needs root; everything is gone when the script ends.
"""

import argparse
import ctypes
import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import common

CLONE_NEWNET = 0x40000000
PR_SET_PDEATHSIG = 1
LIBC = ctypes.CDLL(None, use_errno=True)
# Of the switch's buffer at each port: what it holds at full speed.
BUFFER_MS = 5
ALGORITHMS = ["direct", "halving", "ring", "tree"]


def run(command: str, **options) -> str:
    return subprocess.run(command.split(), check=True, capture_output=True, text=True, **options).stdout


def end_with_parent() -> None:
    LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


class Lab:
    """Nodes at 10.78.0.1, 10.78.0.2, ... in a network of their own."""

    def __init__(self, nodes: int):
        if LIBC.unshare(CLONE_NEWNET) != 0:
            raise SystemExit("network namespaces need root")
        run("ip link add switch type bridge")
        run("ip link set switch up")
        self.holders = []
        for node in range(nodes):
            holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"], preexec_fn=end_with_parent)
            self.holders.append(holder)
            while os.readlink(f"/proc/{holder.pid}/ns/net") == os.readlink("/proc/self/ns/net"):
                pass
            run(f"ip link add port{node} type veth peer name eth0 netns {holder.pid}")
            run(f"ip link set port{node} master switch up")
            for command in ("link set lo up", f"addr add {self.address(node)}/24 dev eth0", "link set eth0 up"):
                run(f"{self.inside(node)} ip {command}")

    @staticmethod
    def address(node: int) -> str:
        return f"10.78.0.{node + 1}"

    def inside(self, node: int) -> str:
        return f"nsenter --net=/proc/{self.holders[node].pid}/ns/net"

    def limit(self, gbit: float) -> None:
        # A burst of a millisecond: the kernel may be that late on a busy host, and it is little beside a message.
        shape = f"root tbf rate {int(gbit * 1000)}mbit burst {int(gbit * 128)}kb latency {BUFFER_MS}ms"
        for node in range(len(self.holders)):
            run(f"tc qdisc replace dev port{node} {shape}")
            run(f"{self.inside(node)} tc qdisc replace dev eth0 {shape}")

    def sent(self) -> list[int]:
        """Bytes that each node has put on its link."""
        lines = [run(f"{self.inside(node)} grep eth0 /proc/net/dev") for node in range(len(self.holders))]
        return [int(line.split(":")[1].split()[8]) for line in lines]

    def close(self) -> None:
        for holder in self.holders:
            holder.kill()
            holder.wait()


def together(commands: list[tuple[str, dict]]) -> list[str]:
    """Runs all at the same time; their outputs."""
    running = [
        subprocess.Popen(
            command.split(), env={**os.environ, **env}, stdout=subprocess.PIPE, text=True, preexec_fn=end_with_parent
        )
        for command, env in commands
    ]
    outputs = [process.communicate()[0] for process in running]
    for process, (command, _) in zip(running, commands):
        if process.returncode != 0:
            raise SystemExit(f"{command} ended with {process.returncode}")
    return outputs


def iperf(lab: Lab, seconds: int) -> float:
    """GB/s of a link while all nodes send to the next one."""
    nodes = range(len(lab.holders))
    servers = [
        subprocess.Popen(
            f"{lab.inside(node)} iperf3 --server --one-off --forceflush".split(),
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=end_with_parent,
        )
        for node in nodes
    ]
    for server in servers:
        while "listening" not in server.stdout.readline():
            pass
    clients = [
        (f"{lab.inside(node)} iperf3 --json --time {seconds} --client {lab.address((node + 1) % len(nodes))}", {})
        for node in nodes
    ]
    results = [json.loads(output) for output in together(clients)]
    for server in servers:
        server.communicate()
    return sum(r["end"]["sum_received"]["bits_per_second"] for r in results) / len(results) / 8e9


def ranks(lab: Lab, arguments: str, environment: dict) -> str:
    """Runs `ff reduce perf` as one rank on each node; what rank 0 says."""
    common_part = {
        "WORLD_SIZE": str(len(lab.holders)),
        "MASTER_ADDR": lab.address(0),
        "MASTER_PORT": "29555",
        "FIREFLY_JOB_SECRET": secrets.token_hex(32),
        **environment,
    }
    command = [
        (
            f"{lab.inside(node)} {arguments}",
            {**common_part, "RANK": str(node), "FIREFLY_NODE_ID": f"node {node}", "FIREFLY_BIND_ADDR": lab.address(node)},
        )
        for node in range(len(lab.holders))
    ]
    return together(command)[0]


def measure(lab: Lab, ff: str, args: argparse.Namespace, gbit: float, folder: Path) -> dict:
    cases = {"default": {}}
    for algorithm in ALGORITHMS if args.algorithms else []:
        table = folder / algorithm
        fallback = "all_reduce direct max\n" if algorithm in ("ring", "tree") else ""
        table.write_text(f"all_reduce {algorithm} max\n{fallback}")
        cases[algorithm] = {"FIREFLY_REDUCE_TUNING": str(table), "FIREFLY_REDUCE_DETERMINISTIC": "0"}
    lab.limit(gbit)
    size, nodes = args.mib << 20, len(lab.holders)
    links, speeds, ratios = [], {case: [] for case in cases}, {case: [] for case in cases}
    overheads = []
    for _ in range(args.rounds):
        links.append(iperf(lab, args.seconds))
        for case, environment in cases.items():
            before = lab.sent()
            repeats = args.repeats
            command = f"{ff} reduce perf all_reduce --json -b {size} -e {size} -w 1 -c 0 -n {repeats}"
            result = json.loads(ranks(lab, command, environment))["results"][0]["rows"][0]
            sent = max(after - b for after, b in zip(lab.sent(), before))
            # In place and out of place, each with one repeat to warm up.
            overheads.append(sent / (2 * (repeats + 1) * size * 2 * (nodes - 1) / nodes))
            speed = result["out_of_place"]["busbw_gb_per_s"]
            speeds[case].append(speed)
            ratios[case].append(speed / links[-1])
    return {
        "gbit": gbit,
        "iperf3_gb_per_s": common.spread(links),
        "busbw_gb_per_s": {case: common.spread(s) for case, s in speeds.items()},
        "of_bound": {case: common.spread(r) for case, r in ratios.items()},
        "bytes_on_link_over_bound": common.spread(overheads),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ff", required=True, help="path of the ff binary")
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--gbit", type=float, nargs="+", default=[1, 5], help="speeds of the links")
    parser.add_argument("--mib", type=int, default=64, help="size of the message")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--repeats", type=int, default=2, help="all-reduces in a round")
    parser.add_argument("--seconds", type=int, default=2, help="duration of iperf3 per round")
    parser.add_argument("--algorithms", action="store_true", help="also measure each algorithm separately")
    parser.add_argument("--tune", type=Path, help="write the table of the fastest algorithms here instead")
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    ff = os.path.abspath(args.ff)
    lab = Lab(args.nodes)
    try:
        if args.tune:
            lab.limit(args.gbit[0])
            print(ranks(lab, f"{ff} reduce perf -b 256 -e 4M -f 4 -n 20 --tune {args.tune.absolute()}", {}))
            return
        with tempfile.TemporaryDirectory() as folder:
            results = [measure(lab, ff, args, gbit, Path(folder)) for gbit in args.gbit]
    finally:
        lab.close()
    rows = [
        [
            f"{result['gbit']:g} Gbit/s",
            case,
            common.text(result["iperf3_gb_per_s"], 3),
            common.text(result["busbw_gb_per_s"][case], 3),
            common.text(ratio),
        ]
        for result in results
        for case, ratio in result["of_bound"].items()
    ]
    head = ["links", "algorithm", "iperf3, GB/s", "bus bandwidth, GB/s", "of the bound"]
    common.table(f"all-reduce of {args.mib} MiB over {args.nodes} nodes", head, rows)
    for result in results:
        overhead = common.text(result["bytes_on_link_over_bound"], 3)
        print(f"  {result['gbit']:g} Gbit/s: the busiest link carried {overhead} times the bound's bytes")
    common.write(args.json, {"nodes": args.nodes, "mib": args.mib, "links": results})


if __name__ == "__main__":
    sys.exit(main())
