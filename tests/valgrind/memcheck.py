"""Runs the unsafe code of the data path under valgrind's memcheck: memcheck.py FF

First the unit tests of that code run under it. Then a real mount does, with each transport, while the Python tests of
rings use it. Memcheck does not see what io_uring or another process writes, so it cannot check for uninitialised values.
"""

import argparse
import json
import os
import re
import subprocess
import sys
from pathlib import Path

from launch import VALGRIND
from mounts import cluster, mount

MEMCHECK = [*VALGRIND, "--undef-value-errors=no", "--fair-sched=yes"]
EXPECTED_REPORT = re.compile(r"writev\(vector\[1\]\).*Address 0x0 is", re.DOTALL)
"""The deliberate null pointer of `Channel::notify_without_data`. A suppression cannot name the address."""
UNIT_TESTS = """
    package(firefly-net) & test(/^(buf|scatter|landing|shared|unix_socket|verbs|link::(local|verbs))|scatter_tests|cost_tests/)
  | package(firefly-net) & test(/huge_pages|registration_cache|channel::rdma::tests|shards/)
  | package(fs3-storage) & test(/^(batch|engine::(batch|buffer|pieces|reader|submission|thread_ring|tests::real))/)
  | package(fs3-ring)
  | package(firefly-checkpoint) & test(/^(ring|transfer|records::(batch|pool|ring))/)
"""


def check_mounts(ff: Path) -> None:
    with cluster(ff) as state:
        for transport in "auto", "tcp":
            log = state.parent / f"{transport}.log"
            with mount(ff, state, [*MEMCHECK, f"--log-file={log}"], transport) as (directory, _):
                pytest = [sys.executable, "-m", "pytest", "-q", f"--basetemp={directory}/{transport}"]
                environment = {**os.environ, "FIREFLY_TEST_MOUNT": "1"}
                subprocess.run([*pytest, "python/tests/test_ring.py"], env=environment, check=True)
            reports = re.split(r"^==\d+== $", log.read_text(), flags=re.MULTILINE)
            if faults := [report for report in reports if report.strip() and not EXPECTED_REPORT.search(report)]:
                raise SystemExit(f"memcheck found faults in the mount with transport {transport}:{''.join(faults)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("ff", type=Path, metavar="FF")
    ff = parser.parse_args().ff.resolve()
    runner = f"target.'cfg(unix)'.runner = {json.dumps([*MEMCHECK, '--error-exitcode=99'])}"
    tests = ["tests/cargo.sh", "nextest", "run", "--workspace", "--lib", "--config", runner, "-j2", "-E", UNIT_TESTS]
    subprocess.run(tests, env={**os.environ, "PROPTEST_CASES": "8"}, check=True)
    check_mounts(ff)


if __name__ == "__main__":
    main()
