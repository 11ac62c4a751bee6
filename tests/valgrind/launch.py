"""Runs valgrind so that Firefly's programs can start under it: launch.py VALGRIND_ARGUMENT..."""

import ctypes
import errno
import os
import platform
import struct
import sys
from pathlib import Path

TOOLS = Path(__file__).resolve().parents[2] / ".cache" / "valgrind" / "bin"
"""Installed by `deploy/setup.sh valgrind`."""
VALGRIND = [sys.executable, __file__, "--quiet"]
"""The command for other scripts. Its process becomes that of valgrind."""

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


if __name__ == "__main__":
    hide_kernel_auxv()
    os.execv(TOOLS / "valgrind", ["valgrind", *sys.argv[1:]])
