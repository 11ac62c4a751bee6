"""Builds a container image of ff without a container engine: deploy/image/build.py target/release/ff OUTPUT.tar

The image holds ff, the C library, what RDMA needs, and the certificates of public authorities, all from the Debian packages of
this machine's release; no shell. The archive is what `podman load`, `docker load`, `ctr images import` and skopeo read.
"""

import gzip
import hashlib
import io
import json
import os
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[2]
PACKAGES = [
    *["base-files", "libc6", "libgcc-s1", "ca-certificates"],
    *["libibverbs1", "ibverbs-providers", "libnl-3-200", "libnl-route-3-200"],
]
# ff does not use these.
NOT_NEEDED = [
    "usr/lib/*/gconv",
    "usr/lib/*/audit",
    "usr/share/doc-base",
    "usr/share/lintian",
    "usr/share/man",
    "usr/sbin",
]
CERTIFICATES = "etc/ssl/certs/ca-certificates.crt"
USERS = "root:x:0:0:root:/root:/sbin/nologin\nfirefly:x:65532:65532:firefly:/var/lib/firefly:/sbin/nologin\n"
GROUPS = "root:x:0:\nfirefly:x:65532:\n"
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def output(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def lay_out(root: Path, ff: Path) -> None:
    """Creates the container's root file system."""
    # The copyright file of libgcc is in a package whose name depends on the release.
    gcc_base = output("dpkg-query", "--show", "--showformat=${source:Package}-base ", "libgcc-s1").split()[0]
    with tempfile.TemporaryDirectory() as downloads:
        # Run as root, apt-get downloads as another user, who cannot write here.
        fetch = ["apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download", *PACKAGES, gcc_base]
        if subprocess.run(fetch, check=False, cwd=downloads).returncode != 0:
            sys.exit("cannot download the Debian packages for the image: run `apt-get update` first.")
        for package in sorted(Path(downloads).iterdir()):
            subprocess.run(["dpkg-deb", "--extract", package, root], check=True)
    # The same as in Debian 12 and later.
    for name in ["bin", "lib", "lib64", "sbin"]:
        old, new = root / name, root / "usr" / name
        if old.is_dir() and not old.is_symlink():
            shutil.copytree(old, new, symlinks=True, dirs_exist_ok=True)
            shutil.rmtree(old)
        new.mkdir(exist_ok=True)
        if not old.is_symlink():
            old.symlink_to(f"usr/{name}")
    for pattern in NOT_NEEDED:
        for found in root.glob(pattern):
            shutil.rmtree(found)
    authorities = sorted((root / "usr/share/ca-certificates").rglob("*.crt"))
    (root / CERTIFICATES).parent.mkdir(parents=True, exist_ok=True)
    (root / CERTIFICATES).write_text("".join(path.read_text() for path in authorities))
    (root / "etc/passwd").write_text(USERS)
    (root / "etc/group").write_text(GROUPS)
    for name in ["etc/firefly", "var/lib/firefly", "usr/bin", "usr/sbin"]:
        (root / name).mkdir(parents=True, exist_ok=True)
    subprocess.run(["strip", "-o", root / "usr/bin/ff", ff], check=True)
    (root / "usr/sbin/mount.fs3").symlink_to("../bin/ff")
    documents = root / "usr/share/doc/firefly"
    documents.mkdir()
    shutil.copyfile(PROJECT / "LICENSE", documents / "LICENSE")
    output(sys.executable, PROJECT / "deploy/release/notices.py", documents, "firefly-cli")


def layer(root: Path, made: int) -> bytes:
    """A reproducible archive of the directory."""
    archive = io.BytesIO()

    def plain(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        owner = 65532 if entry.name == "var/lib/firefly" else 0
        entry.uid = entry.gid = owner
        entry.uname = entry.gname = ""
        entry.mtime = made
        return entry

    with tarfile.open(fileobj=archive, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for path in sorted(root.rglob("*")):
            tar.add(path, str(path.relative_to(root)), recursive=False, filter=plain)
    return archive.getvalue()


class Image:
    """An archive of blobs, each named by its content."""

    def __init__(self, tar: tarfile.TarFile, made: int) -> None:
        self.tar, self.made = tar, made

    def add(self, name: str, content: bytes) -> None:
        entry = tarfile.TarInfo(name)
        entry.size, entry.mtime, entry.mode = len(content), self.made, 0o644
        self.tar.addfile(entry, io.BytesIO(content))

    def blob(self, content: bytes, sort: str) -> dict[str, object]:
        digest = hashlib.sha256(content).hexdigest()
        self.add(f"blobs/sha256/{digest}", content)
        return {"mediaType": sort, "digest": f"sha256:{digest}", "size": len(content)}


def write(path: Path, files: bytes, version: str, made: int) -> None:
    """Writes the archive: the OCI layout, and the manifest that older versions of `docker load` need."""
    about = {
        "architecture": ARCHITECTURES[platform.machine()],
        "os": "linux",
        "config": {
            "Entrypoint": ["/usr/bin/ff"],
            "Env": ["PATH=/usr/bin:/usr/sbin", "HOME=/var/lib/firefly"],
            "WorkingDir": "/var/lib/firefly",
            "Labels": {"org.opencontainers.image.version": version, "org.opencontainers.image.licenses": "Apache-2.0"},
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(files).hexdigest()}"]},
    }
    kind = "application/vnd.oci.image"
    name = f"firefly:{version}"
    with tarfile.open(path, "w") as tar:
        image = Image(tar, made)
        packed = image.blob(gzip.compress(files, mtime=0), f"{kind}.layer.v1.tar+gzip")
        config = image.blob(json.dumps(about).encode(), f"{kind}.config.v1+json")
        manifest = {"schemaVersion": 2, "mediaType": f"{kind}.manifest.v1+json", "config": config, "layers": [packed]}
        found = image.blob(json.dumps(manifest).encode(), f"{kind}.manifest.v1+json")
        found["annotations"] = {
            "org.opencontainers.image.ref.name": version,
            "io.containerd.image.name": f"docker.io/library/{name}",
        }
        image.add("index.json", json.dumps({"schemaVersion": 2, "manifests": [found]}).encode())
        image.add("oci-layout", json.dumps({"imageLayoutVersion": "1.0.0"}).encode())
        blobs = ["blobs/" + str(blob["digest"]).replace(":", "/") for blob in (config, packed)]
        image.add(
            "manifest.json", json.dumps([{"Config": blobs[0], "RepoTags": [name], "Layers": [blobs[1]]}]).encode()
        )


def timestamp(ff: Path) -> int:
    """The date of the image's files. It is never the current time, so that builds are reproducible."""
    date = os.environ.get("SOURCE_DATE_EPOCH")
    if not date and shutil.which("git"):
        last_commit = ["git", "log", "-1", "--format=%ct"]
        source = Path(__file__).parent
        date = subprocess.run(last_commit, check=False, cwd=source, capture_output=True, text=True).stdout
    return int(date or ff.stat().st_mtime)


def main() -> None:
    ff, path = Path(sys.argv[1]).resolve(), Path(sys.argv[2])
    version = output(ff, "--version").split()[1]
    made = timestamp(ff)
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        lay_out(root, ff)
        files = layer(root, made)
    write(path, files, version, made)
    print(f"{path}: firefly:{version}, {path.stat().st_size >> 20} MiB")


if __name__ == "__main__":
    main()
