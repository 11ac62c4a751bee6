"""Jobs in a container image, compared with podman and with the same files on a local disk.

    containers.py --ff ff --mount MOUNT --local DIRECTORY [--repeats 5] [--json FILE]

The image is Debian with Python, and with the torch and firefly of this interpreter. It is served by a registry on
loopback. This needs root, a running cluster, and about 25 GB in DIRECTORY.
"""

import argparse
import contextlib
import json
import os
import platform
import pty
import shutil
import socket
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from common import drop_caches, spread, table, text, write

PACKAGES = "torch* nvidia* cuda* numpy* firefly* typing_extensions* sympy mpmath networkx filelock fsspec"
REGISTRY = Path(__file__).parents[2] / ".cache/containers/usr/bin/docker-registry"
NOW = ["date", "+%s.%N"]

IMPORT = "import time; start = time.perf_counter(); import torch; print(time.perf_counter() - start)"
ALL_REDUCE = """
import time, torch, torch.distributed as dist
dist.init_process_group("ffreduce")
tensor, times = torch.zeros(4 << 20), []
for _ in range(300):
    start = time.perf_counter()
    dist.all_reduce(tensor)
    times.append(time.perf_counter() - start)
if dist.get_rank() == 0:
    print(sorted(times)[150])
"""
READ = """
import os, sys, time
file, buffer = open(sys.argv[1], "rb", buffering=0), bytearray(4 << 20)
os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
start = time.perf_counter()
while file.readinto(buffer):
    pass
print(time.perf_counter() - start)
"""


def run(*command: str | Path) -> str:
    done = subprocess.run(command, check=False, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def number(output: str) -> float:
    """The last word of a job's output."""
    return float(output.split()[-1])


def build(work: Path) -> Path:
    """Builds the OCI directory `work/oci`, and returns its root file system."""
    tree = work / "tree"
    # The machine's own release, because its Python also runs outside the container.
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    run("mmdebstrap", "--variant=apt", "--include=python3", release, tree)
    packages = tree / f"usr/local/lib/python{sysconfig.get_python_version()}/dist-packages"
    packages.mkdir(parents=True, exist_ok=True)
    installed = Path(sysconfig.get_path("purelib"))
    run("cp", "-a", *(path for pattern in PACKAGES.split() for path in installed.glob(pattern)), packages)
    # Both sides must find their byte code.
    run("chroot", tree, "python3", "-m", "compileall", "-q", "-j0", "-x", "py31[2-9]", f"/{packages.relative_to(tree)}")
    run("umoci", "init", "--layout", work / "oci")
    run("umoci", "new", "--image", f"{work}/oci:1")
    run("umoci", "insert", "--image", f"{work}/oci:1", tree, "/")
    return tree


@contextlib.contextmanager
def registry(work: Path) -> Iterator[str]:
    """Serves the image, and yields its reference."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    storage = {"filesystem": {"rootdirectory": str(work / "registry")}}
    (work / "registry.yml").write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": address}}))
    with subprocess.Popen(
        [REGISTRY, "serve", work / "registry.yml"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as server:
        try:
            time.sleep(2)
            run("skopeo", "copy", "--dest-tls-verify=false", f"oci:{work}/oci:1", f"docker://{address}/torch:1")
            shutil.rmtree(work / "oci")
            yield f"{address}/torch:1"
        finally:
            server.terminate()


def podman_start(work: Path, reference: str) -> float:
    """The seconds from `podman run` to the first instruction, with an empty image store."""
    (work / "containers.conf").write_text('[containers]\ndefault_ulimits = []\n[engine]\nlock_type = "file"\n')
    with tempfile.TemporaryDirectory() as state:
        podman = ["env", f"CONTAINERS_CONF={work}/containers.conf", "podman", "--root", f"{work}/podman"]
        podman += ["--runroot", state, "--tmpdir", state, "--storage-driver=overlay", "--runtime=runc"]
        podman += ["--cgroup-manager=cgroupfs", "--events-backend=none"]
        options = ["--rm", "--tls-verify=false", "--network=host", "--ulimit=nofile=1024", "--ulimit=nproc=1024"]
        drop_caches()
        start = time.time()
        seconds = number(run(*podman, "run", *options, reference, *NOW)) - start
        run(*podman, "rmi", "--all")
    subprocess.run(["umount", work / "podman/overlay"], check=False, capture_output=True)
    shutil.rmtree(work / "podman")
    return seconds


def prompt_seconds(ff: str, job: str) -> float:
    """The time from `ff job exec` on a terminal to the shell's prompt."""
    ours, theirs = pty.openpty()
    start, screen = time.perf_counter(), b""
    with subprocess.Popen([ff, "job", "exec", job], stdin=theirs, stdout=theirs, stderr=theirs):
        while not screen.endswith(b"# "):
            screen += os.read(ours, 4096)
        seconds = time.perf_counter() - start
        os.write(ours, b"exit\r")
    os.close(ours)
    os.close(theirs)
    return seconds


def loop_bytes(digest: str) -> int:
    """The bytes that the kernel has read from the mounted image."""
    files = Path("/sys/block").glob("loop*/loop/backing_file")
    (device,) = (file.parents[1] for file in files if digest.removeprefix("sha256:") in file.read_text())
    return int((device / "stat").read_text().split()[2]) * 512


def measure(ff: str, mount: Path, work: Path, repeats: int) -> dict[str, list[float]]:
    tree = build(work)
    samples: dict[str, list[float]] = {}

    def add(name: str, value: float) -> None:
        samples.setdefault(name, []).append(value)

    add("unpacked image, GB", int(run("du", "-sb", tree).split()[0]) / 1e9)
    # Each node has its own mount of the image.
    job = [ff, "run", "--on", "n1", "-w", "/", "-e", "OMP_NUM_THREADS=1"]
    inside = [*job, "--image=bench"]
    python = [f"PYTHONHOME={tree}/usr", f"{tree}/usr/bin/python3"]
    with registry(work) as reference:
        start = time.time()
        image = json.loads(run(ff, "--json", "image", "import", "--insecure", reference, "bench"))
        add("ff image import, s", time.time() - start)
        add("image file, GB", image["bytes"] / 1e9)
        for _ in range(min(repeats, 3)):
            peer = podman_start(work, reference)
            drop_caches()
            start = time.time()
            ours = number(run(*inside, *NOW)) - start
            add("podman pull and run, s", peer)
            add("submission to first instruction, s", ours)
            add("  to podman", ours / peer)

    drop_caches()
    shell = run(ff, "job", "submit", "--on", "n1", "-w", "/", "--image=bench", "sleep", "3600").strip()
    while json.loads(run(ff, "--json", "job", "status", shell))["state"] != "running":
        time.sleep(0.05)
    # The image has stayed mounted since the earlier jobs.
    before = loop_bytes(image["digest"])
    add("first import torch, s", number(run(ff, "job", "exec", shell, "--", "python3", "-c", IMPORT)))
    add("  share of the image file read", (loop_bytes(image["digest"]) - before) / image["bytes"])
    add("first import torch from the local disk, s", number(run("env", *python, "-c", IMPORT)))
    for _ in range(2 * repeats):
        ours = number(run(ff, "job", "exec", shell, "--", "python3", "-c", IMPORT))
        add("warm import torch, time to local", ours / number(run("env", *python, "-c", IMPORT)))
        add("ff job exec to a prompt, s", prompt_seconds(ff, shell))
    run(ff, "job", "stop", "--wait", shell)

    data = mount / "container-bench"
    run("dd", "if=/dev/urandom", f"of={data}", "bs=4M", "count=256", "conv=fsync")
    for round_number in range(4 * repeats):
        # The earlier jobs have ended, and the files of both sides are in the page cache.
        local = number(run(*job, "--", "env", *python, "-c", IMPORT))
        ours = number(run(*inside, "--", "python3", "-c", IMPORT))
        add("import torch in a new job, s", ours)
        add("  time to local", ours / local)
        for name, options, arguments in (("all-reduce", ["-r2"], [ALL_REDUCE]), ("read", [], [READ, str(data)])):
            commands = [[*job, *options, "--", "env", *python], [*inside, *options, "--", "python3"]]
            order = (0, 1) if round_number % 2 else (1, 0)
            seconds = {side: number(run(*commands[side], "-c", *arguments)) for side in order}
            add(f"{name}, speed to outside", seconds[0] / seconds[1])
    data.unlink()
    run(ff, "image", "rm", "bench")
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--ff", required=True)
    parser.add_argument("--mount", type=Path, required=True)
    parser.add_argument("--local", type=Path, required=True)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()

    with tempfile.TemporaryDirectory(dir=args.local) as work:
        samples = measure(args.ff, args.mount, Path(work), args.repeats)
    figures = {name: spread(values) for name, values in samples.items()}
    table("containers", ["measure", "result"], [[name, text(figure, 3)] for name, figure in figures.items()])
    write(args.json, {"bench": "containers", "figures": figures})


if __name__ == "__main__":
    main()
