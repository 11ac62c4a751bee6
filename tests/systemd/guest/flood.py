"""TCP streams that saturate a link: flood.py send|receive RECEIVER-ADDRESS"""

import contextlib
import socket
import sys
import threading
import time

STREAMS = 6
# The guide's firewall lets it pass.
ADDRESS = (sys.argv[2], 31999)


def send() -> None:
    while True:
        with contextlib.suppress(OSError), socket.create_connection(ADDRESS) as stream:
            while True:
                stream.sendall(bytes(1 << 20))
        time.sleep(1)


def receive(stream: socket.socket) -> None:
    while stream.recv(1 << 20, socket.MSG_WAITALL):
        pass


if sys.argv[1] == "send":
    for _ in range(STREAMS):
        threading.Thread(target=send).start()
else:
    with socket.create_server(ADDRESS) as server:
        while True:
            threading.Thread(target=receive, args=[server.accept()[0]]).start()
