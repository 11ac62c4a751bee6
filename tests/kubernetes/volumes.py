"""The manifests of deploy/kubernetes under a real kubelet. run.sh prepares the image and the namespaces."""

import os
import secrets
import sys
from pathlib import Path

import sidecars
from harness import attempt, eventually, run, run_tests
from single_node import BUSYBOX, KUBELET_DIR, NAME, Node, Object, apply, get, kubectl, load

MANIFESTS = Path(__file__).resolve().parents[2] / "deploy/kubernetes"
MOUNT = KUBELET_DIR / "plugins/fs3.firefly/mount"
FIREFLY = "--namespace=firefly"
SERVERS = ["control-0", "storage-0", "storage-1", "storage-2"]
USER, FS_GROUP = 1000, 2000


def deploy(manifest: str) -> None:
    """Applies a manifest without its sidecars, and without resource requests that a small machine cannot meet."""
    objects = load(MANIFESTS / manifest)
    for pod in (found["spec"]["template"]["spec"] for found in objects if "template" in found.get("spec", {})):
        pod["containers"] = [container for container in pod["containers"] if container["image"].startswith("firefly:")]
        for container in pod["containers"]:
            container.pop("resources", None)
    apply(*objects)


def ready_pods(*selection: str) -> dict[str, Object]:
    def is_ready(pod: Object) -> bool:
        conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
        return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]

    return {pod["metadata"]["name"]: pod for pod in get("pods", *selection)["items"] if is_ready(pod)}


def resource(kind: str, name: str, spec: Object) -> Object:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def create_claim(name: str, path: str, access_mode: str = "ReadWriteMany") -> None:
    common = {"accessModes": [access_mode], "storageClassName": ""}
    size = {"storage": "1Gi"}
    source = {"driver": sidecars.DRIVER, "volumeHandle": path}
    apply(
        resource("PersistentVolume", name, {**common, "capacity": size, "csi": source}),
        resource("PersistentVolumeClaim", name, {**common, "resources": {"requests": size}, "volumeName": name}),
    )


def start_pod(name: str, claim: str, read_only: bool = False, sub_path: str = "") -> None:
    """Starts a pod with the volume at /volume. Its fsGroup is only a supplementary group."""
    mount = {"name": "volume", "mountPath": "/volume", "subPath": sub_path, "mountPropagation": "HostToContainer"}
    spec = {
        "terminationGracePeriodSeconds": 1,
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "securityContext": {"runAsUser": USER, "runAsGroup": USER, "fsGroup": FS_GROUP},
        "containers": [{"name": "main", "image": BUSYBOX, "volumeMounts": [mount]}],
        "volumes": [{"name": "volume", "persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}}],
    }
    apply(resource("Pod", name, spec))
    eventually(f"the pod {name} runs", lambda: name in ready_pods())


def in_pod(pod: str, script: str) -> str:
    """The script's output and errors."""
    result = attempt("kubectl", "exec", pod, "--", "sh", "-c", script)
    return (result.stdout + result.stderr).strip()


def volume_mounts() -> list[str]:
    lines = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    return [line for line in lines if f"{KUBELET_DIR}/pods/" in line and " fs3:" in line]


def the_servers_become_ready(node: Node) -> None:
    for name in SERVERS:
        disk = node.work / name
        disk.mkdir()
        host = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NAME]}
        spec = {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "100Gi"},
            "local": {"path": str(disk)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}},
            "claimRef": {"namespace": "firefly", "name": f"data-{name}"},
        }
        apply(resource("PersistentVolume", name, spec))
    kubectl("create", "namespace", "firefly")
    kubectl(FIREFLY, "create", "secret", "generic", "firefly", f"--from-literal=secret={secrets.token_hex(32)}")
    deploy("cluster.yaml")
    eventually("the servers are ready", lambda: sorted(ready_pods(FIREFLY)) == SERVERS)
    kubectl(FIREFLY, "exec", "control-0", "--", "ff", "status", "--wait")
    servers = run("pgrep", "--full", "^/usr/bin/ff serve --config /etc/firefly/storage").split()
    assert len(servers) == 3
    for pid in servers:
        assert f"FIREFLY_HOST={NAME}" in Path("/proc", pid, "environ").read_text().split("\0")


def the_driver_starts(node: Node) -> None:
    deploy("volumes.yaml")
    eventually("the driver runs", lambda: len(ready_pods(FIREFLY)) == len(SERVERS) + 3)
    eventually("the node has its mount", lambda: os.path.ismount(MOUNT) and sidecars.NODE_SOCKET.exists())
    node.registrar = sidecars.register_driver()
    eventually("the kubelet knows the driver", lambda: get("csinode", NAME)["spec"]["drivers"])


def fs_group_never_changes_an_existing_tree(node: Node) -> None:
    tree = MOUNT / "home"
    (tree / "private").mkdir(mode=0o700, parents=True)
    (tree / "private/key").touch(mode=0o600)
    (tree / "public").write_text("public")

    def attributes() -> dict[Path, tuple[int, int, int]]:
        found = {path: path.stat() for path in [MOUNT, *MOUNT.rglob("*")]}
        return {path: (stat.st_uid, stat.st_gid, stat.st_mode) for path, stat in found.items()}

    before = attributes()
    for name, path, prefix in [("home", "/home", "/volume"), ("everything", "/", "/volume/home")]:
        create_claim(name, path)
        start_pod(name, name)
        assert in_pod(name, f"cat {prefix}/public") == "public"
        assert "Permission denied" in in_pod(name, f"cat {prefix}/private/key")
    assert attributes() == before


def fs_group_gives_access_to_a_new_volume(node: Node) -> None:
    [socket] = KUBELET_DIR.glob("pods/*/volumes/kubernetes.io~empty-dir/socket/csi.sock")
    # The path of a Unix socket has at most 108 bytes.
    link = Path("/run/controller.sock")
    link.symlink_to(socket)
    sidecars.create_volume(link, "scratch")
    create_claim("scratch", "/volumes/scratch")
    start_pod("writer", "scratch")
    assert in_pod("writer", "echo one > /volume/file && stat -c %u:%g /volume/file") == f"{USER}:{FS_GROUP}"


def a_read_only_access_mode_is_enforced(node: Node) -> None:
    (MOUNT / "dataset").mkdir()
    os.chown(MOUNT / "dataset", USER, USER)
    create_claim("dataset", "/dataset", "ReadOnlyMany")
    start_pod("dataset", "dataset")
    assert "Read-only file system" in in_pod("dataset", "touch /volume/file")


def running_pods_regain_their_volumes(node: Node) -> None:
    shared = MOUNT / "shared"
    (shared / "part").mkdir(parents=True)
    for directory in [shared, shared / "part"]:
        os.chown(directory, USER, USER)
    create_claim("shared", "/shared")
    # The read-only pod is between two writable ones, so that no order of remounts hides a leak.
    start_pod("first", "shared")
    start_pod("reader", "shared", read_only=True)
    start_pod("last", "shared")
    start_pod("part", "shared", sub_path="part")
    for generation in ["second", "third"]:
        kubectl(FIREFLY, "delete", "pod", "--selector=app=firefly-mount")
        eventually("the node has a new mount", shared.exists)
        for directory in [shared, shared / "part"]:
            (directory / "generation").write_text(generation)
        for pod in ["first", "reader", "last", "part"]:
            await_content(pod, "/volume/generation", generation)
        await_content("everything", "/volume/shared/generation", generation)
        for pod in ["first", "last", "part"]:
            assert in_pod(pod, f"touch /volume/{pod}-{generation}") == ""
        assert "Read-only file system" in in_pod("reader", "touch /volume/reader")
        assert (shared / f"part/part-{generation}").exists()


def await_content(pod: str, path: str, content: str) -> None:
    eventually(f"the pod {pod} reads {content!r} from {path}", lambda: in_pod(pod, f"cat {path}") == content)


def storage_servers_restart_one_at_a_time(node: Node) -> None:
    content = secrets.token_bytes(16 << 20)
    with open(MOUNT / "large", "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    kubectl(FIREFLY, "rollout", "restart", "statefulset/storage")
    kubectl(FIREFLY, "rollout", "status", "statefulset/storage")
    assert (MOUNT / "large").read_bytes() == content


def volumes_are_unmounted_with_their_pods(node: Node) -> None:
    assert volume_mounts()
    kubectl("delete", "pods", "--all")
    eventually("no volume is mounted", lambda: not volume_mounts())
    assert (MOUNT / "home/public").read_text() == "public"


def diagnose() -> str:
    commands = [
        ["get", "pods", "--all-namespaces"],
        ["get", "events", "--all-namespaces", "--field-selector=type=Warning"],
        ["logs", FIREFLY, "--selector=app", "--prefix", "--tail=8"],
    ]
    return "\n".join([*(attempt("kubectl", *command).stdout for command in commands), *volume_mounts()])


def main() -> None:
    node = Node(Path(sys.argv[1]), Path(sys.argv[2]))
    tests = [
        the_servers_become_ready,
        the_driver_starts,
        fs_group_never_changes_an_existing_tree,
        fs_group_gives_access_to_a_new_volume,
        a_read_only_access_mode_is_enforced,
        running_pods_regain_their_volumes,
        storage_servers_restart_one_at_a_time,
        volumes_are_unmounted_with_their_pods,
    ]
    run_tests(node, tests, diagnose)


if __name__ == "__main__":
    main()
