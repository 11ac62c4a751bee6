"""The storage server's instructions per read, counted by callgrind. The output is input for instruments.py.

    instructions.py TEST_PROGRAM

TEST_PROGRAM is an optimised build, with debug assertions, of the unit tests of fs3-storage. Only the user-space
instructions of one thread count, between the two markers of types/src/costs.rs. Valgrind lacks AVX-512, so checksums
can take more instructions than on the real CPU.

The mount's test cannot run here: it serves its own mount, and valgrind stops all other threads during a `stat`.
"""

import argparse
import ctypes
import errno
import platform
import re
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

TEST = "slow_instructions_per_read"
TIMEOUT_SECONDS = 900
PRCTL = {"x86_64": 157, "aarch64": 167}
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, PR_GET_AUXV = 22, 38, 0x41555856


def hide_kernel_auxv() -> None:
    """Makes PR_GET_AUXV fail in this process and its children, as before Linux 6.4.

    It tells rustix the address of the vDSO, which valgrind has unmapped. rustix then reads valgrind's version in /proc.
    """
    load, jump_if_equal, finish, fail, allow, filter_mode = 0x20, 0x15, 0x06, 0x50000, 0x7FFF0000, 2
    steps = [
        (load, 0, 0, 0),
        (jump_if_equal, 0, 3, PRCTL[platform.machine()]),
        (load, 0, 0, 16),
        (jump_if_equal, 0, 1, PR_GET_AUXV),
        (finish, 0, 0, fail | errno.EINVAL),
        (finish, 0, 0, allow),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program, prctl = struct.pack("HP", len(steps), ctypes.addressof(code)), ctypes.CDLL(None, use_errno=True).prctl
    if prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or prctl(PR_SET_SECCOMP, filter_mode, program, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot install a seccomp filter")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", metavar="TEST_PROGRAM")
    program = parser.parse_args().program
    hide_kernel_auxv()
    with tempfile.TemporaryDirectory() as scratch:
        callgrind = [
            *("valgrind", "--quiet", "--tool=callgrind", "--separate-threads=yes", f"--callgrind-out-file={scratch}/out"),
            *("--zero-before=*start_instruction_count*", "--dump-before=*end_instruction_count*"),
        ]
        command = [*callgrind, program, "--nocapture", "--ignored", TEST]
        test = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
        dumps = [file.read_text(errors="replace") for file in Path(scratch).iterdir()]
    dumps = [dump for dump in dumps if "Trigger: --dump-before" in dump]
    counted = re.search(r"counted: (\d+) reads on the (\w+)", test.stdout)
    totals = re.search(r"^totals: (\d+)", dumps[0], re.MULTILINE) if len(dumps) == 1 else None
    if test.returncode != 0 or not counted or not totals:
        # The other figures are still valid, so the benchmark continues.
        print(f"cannot count the instructions of {program}:\n{test.stdout}{test.stderr}", file=sys.stderr)
        return
    print(f"figure: {counted[2]}.instructions_per_read = {int(totals[1]) / int(counted[1]):.0f}")


if __name__ == "__main__":
    main()
