"""A Kubernetes cluster of one node: control plane, kubelet, containerd, a pod network and DNS.

It changes mounts and the network, so it must run under tests/systemd/isolate.sh.
"""

import hashlib
import json
import os
import secrets
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

from harness import attempt, eventually, run

Object = dict[str, Any]

NAME = "test-node"
ADDRESS = "10.200.0.1"
POD_NETWORK = "10.200.1.0/24"
BUSYBOX = "localhost/busybox:test"
KUBELET_DIR = Path("/var/lib/kubelet")

# The kubelet insists on these machine-wide settings. It is shown files with the values instead.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


def kubectl(*arguments: str | Path, stdin: str = "") -> str:
    return run("kubectl", *arguments, stdin=stdin)


def get(*arguments: str) -> Object:
    result: Object = json.loads(kubectl("get", "--output=json", *arguments))
    return result


def apply(*objects: Object) -> None:
    kubectl("apply", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def load(manifest: Path) -> list[Object]:
    """The objects of a YAML file."""
    text = kubectl("create", "--dry-run=client", "--output=json", "--filename", manifest)
    objects = []
    while text:
        found, end = json.JSONDecoder().raw_decode(text)
        objects.append(found)
        text = text[end:].lstrip()
    return objects


class Node:
    def __init__(self, work: Path, tools: Path) -> None:
        self.work = work
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # The server that keeps the CSI driver registered.
        self.registrar: object = None
        os.chdir(work)
        os.environ["KUBECONFIG"] = str(work / "kubeconfig")
        run("ip", "link", "add", "node", "type", "veth", "peer", "name", "unused")
        run("ip", "address", "add", f"{ADDRESS}/24", "dev", "node")
        for link in ["node", "unused"]:
            run("ip", "link", "set", link, "up")
        self.start_containerd(tools / "debian/usr/lib/cni")
        self.start_control_plane()
        self.start_dns()
        for image in [self.build_busybox(), work / "firefly.tar"]:
            run("ctr", "--namespace=k8s.io", "images", "import", image)
        self.start_kubelet()

    def start(self, *command: str) -> None:
        with open(f"{command[0]}.log", "wb") as log:
            self.processes[command[0]] = subprocess.Popen(command, stdout=log, stderr=log)

    def wait_until(self, what: str, *command: str) -> None:
        def succeeds() -> bool:
            for name, process in self.processes.items():
                assert process.poll() is None, f"{name} has exited:\n{run('tail', f'{name}.log')}"
            return attempt(*command).returncode == 0

        eventually(what, succeeds)

    def start_containerd(self, plugins: Path) -> None:
        Path("cni").mkdir()
        addresses = {"type": "host-local", "subnet": POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]}
        network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
        Path("cni/pods.conflist").write_text(json.dumps(network))
        Path("containerd.toml").write_text(f"""
            version = 2
            disabled_plugins = ["io.containerd.internal.v1.opt"]
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{BUSYBOX}"
            restrict_oom_score_adj = true
            disable_apparmor = true
            [plugins."io.containerd.grpc.v1.cri".cni]
            bin_dir = "{plugins}"
            conf_dir = "{self.work}/cni"
        """)
        self.start("containerd", "--config=containerd.toml", f"--root={self.work}/containerd")

    def start_control_plane(self) -> None:
        token = secrets.token_hex()
        Path("tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        run("openssl", "genrsa", "-out", "accounts.key")
        server = {"server": f"https://{ADDRESS}:6443", "certificate-authority": "certificates/apiserver.crt"}
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": token}}],
        }
        Path("kubeconfig").write_text(json.dumps(config))
        self.start("etcd", "--data-dir=/var/lib/etcd")
        self.start(
            *["kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", f"--advertise-address={ADDRESS}"],
            *["--cert-dir=certificates", "--token-auth-file=tokens.csv", "--allow-privileged"],
            *["--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key"],
            *["--service-account-issuer=test", "--service-cluster-ip-range=10.200.2.0/24"],
            "--kubelet-preferred-address-types=InternalIP",
        )
        self.wait_until("the API server is ready", "kubectl", "get", "--raw=/readyz")
        common = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"]
        options = ["--pvclaimbinder-sync-period=1s", f"--flex-volume-plugin-dir={self.work}/flex"]
        self.start("kube-controller-manager", *common, *options)
        self.start("kube-scheduler", *common)

    def start_dns(self) -> None:
        """Like a cluster's DNS, it has records only for the endpoints that Kubernetes marks as ready."""
        hosts = Path("/run/hosts")
        hosts.touch()
        self.start(
            *["dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/"],
            f"--addn-hosts={hosts}",
        )

        def update() -> None:
            while True:
                records = ""
                for found in get("endpointslices", "--namespace=firefly")["items"]:
                    service = found["metadata"]["labels"]["kubernetes.io/service-name"]
                    for endpoint in found["endpoints"] or []:
                        if endpoint["conditions"]["ready"] and "hostname" in endpoint:
                            name = f"{endpoint['hostname']}.{service}.firefly.svc.cluster.local"
                            records += f"{endpoint['addresses'][0]} {name}\n"
                if records != hosts.read_text():
                    hosts.write_text(records)
                    self.processes["dnsmasq"].send_signal(signal.SIGHUP)
                time.sleep(1)

        threading.Thread(target=update, daemon=True).start()

    def build_busybox(self) -> Path:
        """An image for the pods' sandboxes and for the test's own containers."""
        Path("busybox/root/bin").mkdir(parents=True)
        shutil.copy("/bin/busybox", "busybox/root/bin")
        for name in ["sh", "sleep", "cat", "touch", "stat"]:
            Path("busybox/root/bin", name).symlink_to("busybox")
        run("tar", "-C", "busybox/root", "-cf", "busybox/layer.tar", "bin")
        digest = hashlib.sha256(Path("busybox/layer.tar").read_bytes()).hexdigest()
        config = {
            "os": "linux",
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
            "config": {"Entrypoint": ["/bin/sleep", "1d"], "Env": ["PATH=/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        Path("busybox/config.json").write_text(json.dumps(config))
        manifest = [{"Config": "config.json", "RepoTags": [BUSYBOX], "Layers": ["layer.tar"]}]
        Path("busybox/manifest.json").write_text(json.dumps(manifest))
        run("tar", "-C", "busybox", "-cf", "busybox.tar", "manifest.json", "config.json", "layer.tar")
        return Path("busybox.tar")

    def start_kubelet(self) -> None:
        for name, value in KERNEL_SETTINGS.items():
            substitute = Path("/run", name.replace("/", "."))
            substitute.write_text(f"{value}\n")
            if Path("/proc/sys", name).exists():
                run("mount", "--bind", substitute, Path("/proc/sys", name))
        config = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": [ADDRESS],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            "volumePluginDir": f"{self.work}/flex",
            # The rest keeps the kubelet from managing a machine that is not its own.
            "protectKernelDefaults": True,
            "cgroupsPerQOS": False,
            "enforceNodeAllocatable": [],
            "failCgroupV1": False,
            "failSwapOn": False,
            "oomScoreAdj": 0,
            "maxOpenFiles": 1024,
            "makeIPTablesUtilChains": False,
            "imageGCHighThresholdPercent": 100,
            "evictionHard": {"memory.available": "1Mi"},
        }
        Path("kubelet.json").write_text(json.dumps(config))
        self.start("kubelet", "--config=kubelet.json", "--kubeconfig=kubeconfig", f"--node-ip={ADDRESS}")
        self.wait_until("the node is ready", "kubectl", "wait", "--for=condition=Ready", f"node/{NAME}")
        self.wait_until("pods can be created", "kubectl", "get", "serviceaccount", "default")
