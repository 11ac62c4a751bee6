"""Runs the unsafe code of the data path under valgrind's memcheck: memcheck.py FF

First the unit tests of that code run under it. Then a real mount does, with each transport, while the Python tests of
rings use it. Memcheck does not see what io_uring or another process writes, so it cannot check for uninitialised values.
"""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path

from launch import VALGRIND
from mounts import cluster, mount

MEMCHECK = [*VALGRIND, "--undef-value-errors=no", "--error-exitcode=99", "--fair-sched=yes"]
UNIT_TESTS = """
    package(firefly-net) & test(/^(buf|scatter|landing|shared|unix_socket|verbs|link::(local|verbs))|scatter_tests|cost_tests/)
  | package(firefly-net) & test(/registration_cache|channel::rdma::tests|shards/)
  | package(fs3-storage) & test(/^(batch|engine::(batch|buffer|pieces|reader|submission|thread_ring|tests::real))/)
  | package(fs3-ring)
  | package(firefly-checkpoint) & test(/^(read_many|transfer|records::(batch|pool|ring))/)
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("ff", type=Path, metavar="FF")
    ff = parser.parse_args().ff.resolve()
    runner = f"target.'cfg(unix)'.runner = {json.dumps(MEMCHECK)}"
    tests = ["cargo", "nextest", "run", "--workspace", "--lib", "--config", runner, "-j2", "-E", UNIT_TESTS]
    subprocess.run(tests, env={**os.environ, "PROPTEST_CASES": "8"}, check=True)
    with cluster(ff) as state:
        for transport in "auto", "tcp":
            with mount(ff, state, MEMCHECK, transport) as (directory, _):
                pytest = [sys.executable, "-m", "pytest", "-q", f"--basetemp={directory}/{transport}"]
                environment = {**os.environ, "FIREFLY_TEST_MOUNT": "1"}
                subprocess.run([*pytest, "python/tests/test_ring.py"], env=environment, check=True)


if __name__ == "__main__":
    main()
