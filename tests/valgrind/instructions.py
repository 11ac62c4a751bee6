"""The instructions for one read of a batch of 4 KiB reads. The output is input for tests/bench/instruments.py.

    instructions.py server TEST_PROGRAM     the unit tests of fs3-storage, which have a null disk and no network
    instructions.py servers FF              real storage servers, including their network code and background work
    instructions.py mount FF                a real mount with a ring, including its network code; also its CPU time

Callgrind counts only instructions in user space. Valgrind lacks AVX-512, so checksums can take more instructions than
on the real CPU.
"""

import argparse
import os
import re
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

import numpy as np
from firefly.ring import Ring
from launch import TOOLS, VALGRIND
from mounts import TIMEOUT_SECONDS, cluster, mount

BLOCK, BATCH, FILE_BYTES = 4096, 1024, 64 << 20


def callgrind(scratch: str) -> list[str]:
    return [*VALGRIND, "--tool=callgrind", f"--callgrind-out-file={scratch}/out.%p"]


def dumped_instructions(scratch: str, trigger: str, processes: int = 1) -> int:
    dumps = (file.read_text(errors="replace") for file in Path(scratch).iterdir())
    totals = [re.findall(r"^totals: (\d+)", dump, re.MULTILINE)[0] for dump in dumps if f"Trigger: {trigger}" in dump]
    if len(totals) != processes:
        raise SystemExit(f"callgrind wrote {len(totals)} dumps for {processes} processes")
    return sum(map(int, totals))


def count_server(program: Path) -> None:
    """Only one thread counts, between the two markers of types/src/costs.rs."""
    markers = ["--zero-before=*start_instruction_count*", "--dump-before=*end_instruction_count*"]
    test = [str(program), "--nocapture", "--ignored", "slow_instructions_per_read"]
    with tempfile.TemporaryDirectory() as scratch:
        command = [*callgrind(scratch), "--separate-threads=yes", *markers, *test]
        output = subprocess.check_output(command, text=True, timeout=TIMEOUT_SECONDS)
        reads = int(re.findall(r"counted: (\d+) reads", output)[0])
        print(f"figure: server.instructions_per_read = {dumped_instructions(scratch, '--dump-before') / reads:.0f}")


def read_batches(path: Path, batches: int, at_start: Callable[[], object], at_end: Callable[[], object]) -> int:
    """Returns the number of reads between the two calls. The reads before them open the connections."""
    generator = np.random.default_rng(1)
    with path.open("rb") as file:
        ring = Ring(file, entries=BATCH, size=BATCH * BLOCK)
        handle = ring.add(file)
        for number in range(-5, batches):
            if number == 0:
                at_start()
            counts = ring.read_many(handle, generator.integers(FILE_BYTES // BLOCK, size=BATCH) * BLOCK, BLOCK)
            if (counts != BLOCK).any():
                raise SystemExit(f"a read of {path} was short")
        at_end()
        ring.close()
    return batches * BATCH


def instructions_per_read(path: Path, processes: list[int], scratch: str) -> float:
    def send(command: str) -> None:
        for process in processes:
            words = [str(TOOLS / "vgdb"), f"--pid={process}", command]
            subprocess.run(words, capture_output=True, timeout=TIMEOUT_SECONDS, check=True)

    reads = read_batches(path, 100, lambda: send("zero"), lambda: send("dump"))
    return dumped_instructions(scratch, "dump", len(processes)) / reads


def count_servers(ff: Path) -> None:
    others = "*/manager.toml,*/meta.toml,*/scheduler.toml,*/agent-*.toml,supervise"
    with tempfile.TemporaryDirectory() as scratch:
        wrapper = [*callgrind(scratch), "--trace-children=yes", f"--trace-children-skip-by-arg={others}"]
        with cluster(ff, wrapper) as state, mount(ff, state, []) as (directory, _):
            (directory / "data").write_bytes(os.urandom(FILE_BYTES))
            servers = subprocess.check_output(["pgrep", "-f", f"{state}/conf/storage-"]).split()
            count = instructions_per_read(directory / "data", list(map(int, servers)), scratch)
    print(f"figure: real_server.instructions_per_read = {count:.0f}")


def cpu_nanoseconds(process: int) -> int:
    return sum(int(file.read_text().split()[0]) for file in Path(f"/proc/{process}/task").glob("*/schedstat"))


def count_mount(ff: Path) -> None:
    with cluster(ff) as state, tempfile.TemporaryDirectory() as scratch:
        with mount(ff, state, []) as (directory, process):
            (directory / "data").write_bytes(os.urandom(FILE_BYTES))
            times: list[int] = []

            def note_time() -> None:
                times.append(cpu_nanoseconds(process))

            reads = read_batches(directory / "data", 200, note_time, note_time)
            print(f"figure: client.cpu_us_per_4k_read = {(times[1] - times[0]) / 1000 / reads:.2f}")
        with mount(ff, state, callgrind(scratch)) as (directory, process):
            count = instructions_per_read(directory / "data", [process], scratch)
        print(f"figure: client.instructions_per_read = {count:.0f}")


def main() -> None:
    sides = {"server": count_server, "servers": count_servers, "mount": count_mount}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("side", choices=sides)
    parser.add_argument("program", type=Path)
    options = parser.parse_args()
    sides[options.side](options.program.resolve())


if __name__ == "__main__":
    main()
