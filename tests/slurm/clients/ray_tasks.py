"""A Ray driver that runs one task on each of two nodes."""

# mypy: disable-error-code="import-not-found"
import socket

import ray

if __name__ == "__main__":
    ray.init()
    hostname = ray.remote(lambda: socket.gethostname())
    print(*ray.get([hostname.options(resources={role: 1}).remote() for role in ("head", "worker")]))
