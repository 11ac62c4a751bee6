"""Sockets for communication between ranks outside their process group."""

import os
import socket

__all__ = ["bind"]


def bind(kind: socket.SocketKind) -> tuple[socket.socket, str]:
    """A socket that the other ranks can reach, and its address. An empty address means that of MASTER_ADDR."""
    master = os.environ.get("MASTER_ADDR", "localhost")
    family, host = socket.AF_INET, "127.0.0.1"
    try:
        family, _, _, _, address = socket.getaddrinfo(master, 1, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)  # selects the interface without sending anything
            host = probe.getsockname()[0]
    except OSError:  # the ranks met in another way, and may all be local
        family = socket.AF_INET
    own = socket.socket(family, kind)
    if host.startswith("127.") and master not in ("localhost", host):
        # This host resolves its own name to a loopback address.
        own.bind(("", 0))
        return own, ""
    own.bind((host, 0))
    return own, host
