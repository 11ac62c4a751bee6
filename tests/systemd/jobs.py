"""Jobs of ordinary users on Debian's kernel, under the packaged units. Each test can run alone; see run-vm.sh."""

import gzip
import hashlib
import io
import json
import shlex
import shutil
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness import eventually, run_tests
from vm import VirtualMachine, output

NODE = "firefly@127.0.0.1.service"
# Few enough for jobs to reach quickly.
MAX_THREADS = 800
# An emulated machine on a busy host can miss the client's connection timeout.
MAX_CONNECTION_ATTEMPTS = 5

# Two GPUs, whose device files have no driver behind them.
MOCK_DRIVER = r"""
mount -t tmpfs none /proc/driver
for gpu in 0 1; do
    mknod -m 666 /dev/nvidia$gpu c 195 $gpu
    mkdir -p /proc/driver/nvidia/gpus/0000:a$gpu:00.0
    echo "Device Minor: $gpu" > /proc/driver/nvidia/gpus/0000:a$gpu:00.0/information
    echo "$gpu, GPU-$gpu, 0, 0, 0, 1, 30, 50, 1, 0, 00000000:A$gpu:00.0, Disabled, Mock" >> /etc/mock-gpus
done
cd /usr/local/bin
printf '#!/bin/sh\ncase $1 in --query-gpu=index,*) cat /etc/mock-gpus ;; *) exit 2 ;; esac\n' > nvidia-smi
printf '#!/bin/sh\nmknod -m 666 /dev/nvidia-uvm c 240 0\n' > nvidia-modprobe
chmod +x nvidia-*
"""

INSTALL = f"""
echo {MAX_THREADS} > /proc/sys/kernel/threads-max
dpkg --force-unsafe-io -i /share/firefly.deb
ff init /etc/firefly 127.0.0.1
# An emulated machine stalls for longer than the default lease.
printf '[manager.settings.timing]\\nheartbeat_ms = 1500\\nlease_ms = 9000\\n' >> /etc/firefly/127.0.0.1.toml
printf '[agent.checks]\\ninterval_ms = 15000\\n' >> /etc/firefly/127.0.0.1.toml
echo '/etc/firefly /data fs3 _netdev,nofail,x-systemd.after={NODE} 0 0' >> /etc/fstab
systemctl daemon-reload
systemctl start {NODE}
systemctl start data.mount
until ff status --wait; do :; done
for user in ann bob; do
    useradd --create-home $user
    ff token create $user | install -m 600 -o $user /dev/stdin /home/$user/token
    cp /etc/firefly/cluster.toml /home/$user
    install -d -o $user /data/$user
done
"""


def ff(vm: VirtualMachine, user: str, arguments: str, script: str = "") -> str:
    """Runs `ff` as a user with a token. The script is the command of a job."""
    command = f" -- sh -ec {shlex.quote(script)}" if script else ""
    for _ in range(MAX_CONNECTION_ATTEMPTS):
        result = vm.attempt(f"cd /data/{user}; ff --state ~ {arguments}{command}", user)
        if "cannot reach the scheduler" not in result.stdout + result.stderr:
            break
    return output(result)


@contextmanager
def running_job(
    vm: VirtualMachine, user: str, options: str, script: str, start: str = ":"
) -> Iterator[tuple[str, str]]:
    """A job that has run `start`, and now runs `script`. Yields its name and the process ID of its shell."""
    name = f"job{vm.scripts}"
    pid_file = f"/home/{user}/{name}.pid"
    ff(vm, user, f"job submit --name {name} --grace 0 {options}", f"{start}\necho $$ > {pid_file}\n{script}")
    try:
        pid = vm.run(f"until [ -s {pid_file} ]; do sleep 1; done; cat {pid_file}")
        yield name, pid
        vm.run(f"kill -0 {pid}")
    finally:
        vm.attempt(f"ff job stop {name}; while [ -s {pid_file} ] && kill -0 $(cat {pid_file}); do sleep 1; done")


@contextmanager
def unharmed_services(vm: VirtualMachine) -> Iterator[None]:
    def processes() -> str:
        return vm.run(f"systemctl show --value -p MainPID {NODE}; cat /sys/fs/cgroup/system.slice/data.mount/*.procs")

    before = processes()
    yield
    assert processes() == before, "`ff serve` or the mount was killed"
    assert json.loads(ff(vm, "ann", "--json node ls"))[0]["state"] == "ready"


def cpu_ticks(vm: VirtualMachine, pids: list[str]) -> list[int]:
    """The CPU time that busy processes get, until they have had three seconds together."""

    def read() -> list[int]:
        lines = vm.run("cat " + " ".join(f"/proc/{pid}/stat" for pid in pids)).splitlines()
        return [sum(map(int, line.split()[13:15])) for line in lines]

    before = read()
    eventually("the processes have run", lambda: sum(read()) - sum(before) >= 300)
    return [now - then for now, then in zip(read(), before, strict=True)]


def image_archive() -> bytes:
    """An OCI archive with busybox, and with directories and files that only root may use."""

    def archive(entries: list[tuple[str, int, bytes | None]]) -> bytes:
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as tar:
            for name, mode, content in entries:
                entry = tarfile.TarInfo(name)
                entry.mode, entry.size = mode, len(content or b"")
                entry.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
                tar.addfile(entry, io.BytesIO(content or b""))
        return buffer.getvalue()

    layer = archive(
        [
            *[(name, 0o755, None) for name in ("bin", "etc", "opt", "opt/app")],
            # Debian's static busybox finds its other commands without links.
            ("bin/sh", 0o755, Path(shutil.which("busybox") or "busybox").read_bytes()),
            ("opt/app/config", 0o644, b"old\n"),
            ("opt/app/obsolete", 0o644, b""),
            ("root", 0o700, None),
            ("root/tool", 0o600, b"private\n"),
        ]
    )
    files = {"oci-layout": b'{"imageLayoutVersion": "1.0.0"}'}

    def blob(kind: str, content: bytes) -> dict[str, object]:
        digest = hashlib.sha256(content).hexdigest()
        files[f"blobs/sha256/{digest}"] = content
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

    layers = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
    config = {"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin"]}, "rootfs": layers}
    manifest = {
        "schemaVersion": 2,
        "config": blob("config.v1+json", json.dumps(config).encode()),
        "layers": [blob("layer.v1.tar+gzip", gzip.compress(layer))],
    }
    index = {"schemaVersion": 2, "manifests": [blob("manifest.v1+json", json.dumps(manifest).encode())]}
    files["index.json"] = json.dumps(index).encode()
    return archive([(name, 0o644, content) for name, content in files.items()])


def import_image(vm: VirtualMachine) -> None:
    if not (vm.share / "image.tar").exists():
        (vm.share / "image.tar").write_bytes(image_archive())
        vm.run("ff image import /share/image.tar test:1")


def the_node_has_every_feature(vm: VirtualMachine) -> None:
    assert vm.run("cat /proc/1/comm; stat -fc %T /sys/fs/cgroup").split() == ["systemd", "cgroup2fs"]
    [node] = json.loads(ff(vm, "ann", "--json node ls"))
    assert (node["state"], node["gpus"], node.get("unavailable")) == ("ready", 2, {}), node
    vm.run("test -c /dev/nvidia-uvm")


def a_job_uses_the_mount_as_its_user(vm: VirtualMachine) -> None:
    ff(vm, "ann", "run", "head -c 2M /dev/urandom > file; sync file; sha256sum file > checksum; ! touch ../bob/file")
    assert vm.run("cd /data/ann; sha256sum --quiet -c checksum; stat -c %U file", "bob") == "ann"


def a_container_runs_as_its_user_with_the_mount(vm: VirtualMachine) -> None:
    import_image(vm)
    ff(vm, "ann", "run --image test:1", "test ! -e /etc/debian_version; cat /opt/app/config > from-image")
    assert vm.run("cd /data/ann; cat from-image; stat -c %U from-image").split() == ["old", "ann"]


def the_image_is_writable(vm: VirtualMachine) -> None:
    import_image(vm)
    changes = "cd /opt/app; echo new >> config; rm obsolete; mkdir lib /new; cat config /root/tool"
    assert ff(vm, "ann", "run --image test:1", changes).split() == ["old", "new", "private"]
    assert ff(vm, "bob", "run --image test:1", "cd /opt/app; ls obsolete; cat config").split() == ["obsolete", "old"]


def a_full_writable_layer_leaves_space_on_the_disk(vm: VirtualMachine) -> None:
    import_image(vm)
    fill = "while fallocate -l 128M /file$((n += 1)); do sleep 0.3; done 2>/dev/null; stat -fc '%a %b' /tmp"
    free, total = map(int, ff(vm, "ann", "run --image test:1", fill).split())
    assert 0.3 < free / total < 0.7, (free, total)


def exec_enters_the_container_and_the_limits_of_a_job(vm: VirtualMachine) -> None:
    import_image(vm)
    options = "--image test:1 --mount /home/ann --memory 100MiB"
    with running_job(vm, "ann", options, "exec sleep 1000") as (name, pid):
        inside = ff(
            vm, "ann", f"job exec {name}", "id -u; cat /opt/app/config /proc/self/cgroup /proc/self/oom_score_adj"
        )
        assert (
            inside.split() == vm.run(f"id -u ann; echo old; cat /proc/{pid}/cgroup /proc/{pid}/oom_score_adj").split()
        )


def cpu_time_follows_the_requested_cores(vm: VirtualMachine) -> None:
    pin, spin = "taskset -cp 0 $$", "while :; do :; done"
    with (
        running_job(vm, "ann", "--cores 1", spin, pin) as (_, one),
        running_job(vm, "bob", "--cores 2", spin, pin) as (_, two),
    ):
        # systemd disables the controllers that its own units do not need, if it can.
        vm.run("systemctl daemon-reload")
        small, large = cpu_ticks(vm, [one, two])
        assert 1.6 < large / small < 2.5, (small, large)
        weights = [vm.run(f"cat /sys/fs/cgroup$(cut -d: -f3 /proc/{pid}/cgroup)/../cpu.weight") for pid in (one, two)]
        assert weights == ["10", "20"]
        top = vm.run("cd /sys/fs/cgroup; cat firefly-*/cpu.weight system.slice/cpu.weight")
        assert top.split() == ["100", "100"], "the services lack their half of the CPU time"


def a_job_is_held_to_its_memory(vm: VirtualMachine) -> None:
    allocate = "dd if=/dev/zero of=/dev/null count=1 bs="
    log = ff(vm, "ann", "run --memory 64MiB 2>&1", f"{allocate}32M; ! {allocate}100M")
    assert "out of memory: the job used 64MiB on this node and requested 64MiB" in log, log


def a_job_opens_only_its_own_gpu(vm: VirtualMachine) -> None:
    denied = "head -c 0 /dev/nvidia[01] 2>&1 | grep 'not permitted' | grep -o 'nvidia[01]' || true"
    assert ff(vm, "ann", "run", denied).split() == ["nvidia0", "nvidia1"]
    assert ff(vm, "ann", "run --gpus 1", denied).split() == ["nvidia1"]


def a_private_tmp_has_its_size(vm: VirtualMachine) -> None:
    ff(vm, "ann", "run --tmp 20MiB", "fallocate -l 20M /tmp/all; ! fallocate -l 20M /tmp/more")


def jobs_cannot_take_all_process_ids(vm: VirtualMachine) -> None:
    # The inner shell exits when it cannot fork. Its children wait for a line that never comes.
    fill = "mkfifo ~/fifo$$; exec 3<> ~/fifo$$; (while :; do read line <&3 & done) || true"
    with running_job(vm, "ann", "", "read line <&3", fill), running_job(vm, "bob", "", "read line <&3", fill):
        threads = int(vm.run("cut -d ' ' -f 4 /proc/loadavg").split("/")[1])
        assert MAX_THREADS * 3 // 4 < threads < MAX_THREADS
        vm.run("for n in $(seq 50); do sleep 1000 & all=\"$all $!\"; done; kill $all")
        vm.run("echo text > /data/ann/forks; sync /data/ann/forks", "ann")


def small_workers_without_a_limit_kill_only_their_own_job(vm: VirtualMachine) -> None:
    hold = "dd if=/dev/zero count=1 status=none bs={} | {{ head -c 1 > /dev/null; {}; exec sleep 1000; }} &"
    modest = "mkfifo ~/ready$$\n" + hold.format("200M", "echo > ~/ready$$") + "\nread line < ~/ready$$"
    with unharmed_services(vm), running_job(vm, "ann", "--memory 220MiB", "wait", modest) as (_, pid):
        # Together they ask for more than the machine has. Each begins when the previous one is full or dead.
        worker = hold.format("16M", "echo >&3")
        log = ff(
            vm,
            "bob",
            "run 2>&1",
            f"mkfifo ~/full; exec 3<> ~/full; for n in $(seq 64); do {worker} read line <&3; done",
        )
        assert "the node ran out of memory" in log, log
        vm.run(f"pgrep -P {pid} -x dd")
        vm.run("echo text > /data/ann/memory; sync /data/ann/memory", "ann")
    services = f"$(systemctl show --value -p MainPID {NODE}) $(cat /sys/fs/cgroup/system.slice/data.mount/*.procs)"
    assert set(vm.run(f"for pid in {services}; do cat /proc/$pid/oom_score_adj; done").split()) == {"-900"}


def a_job_that_fills_the_system_disk_stops_no_other(vm: VirtualMachine) -> None:
    def disk_check() -> list[str]:
        [node] = json.loads(ff(vm, "ann", "--json node ls"))
        return [check["state"] for check in node["checks"] if check["check"] == "disk"]

    with unharmed_services(vm):
        try:
            ff(vm, "bob", "run", "! fallocate -l 100G /var/tmp/all; ! head -c 100M /dev/zero > /var/tmp/rest")
            eventually("the agent has noticed the full disk", disk_check)
            assert disk_check() == ["warning"]
            ff(vm, "ann", "run --cores 1", "mkdir made; sync made")
            vm.run("test -d /data/ann/made")
        finally:
            vm.run("rm -f /var/tmp/all /var/tmp/rest")


TESTS = [
    the_node_has_every_feature,
    a_job_uses_the_mount_as_its_user,
    a_container_runs_as_its_user_with_the_mount,
    the_image_is_writable,
    a_full_writable_layer_leaves_space_on_the_disk,
    exec_enters_the_container_and_the_limits_of_a_job,
    cpu_time_follows_the_requested_cores,
    a_job_is_held_to_its_memory,
    a_job_opens_only_its_own_gpu,
    a_private_tmp_has_its_size,
    jobs_cannot_take_all_process_ids,
    small_workers_without_a_limit_kill_only_their_own_job,
    a_job_that_fills_the_system_disk_stops_no_other,
]


def journal(vm: VirtualMachine) -> str:
    return vm.attempt("journalctl --lines=15 --output=cat | cut -c -300").stdout


def main() -> None:
    cache, work, *words = sys.argv[1:]
    tests = [test for test in TESTS if not words or any(word in test.__name__ for word in words)]
    if not tests:
        sys.exit("no test matches; the tests are:\n" + "\n".join(test.__name__ for test in TESTS))
    vm = VirtualMachine(Path(cache), Path(work))
    try:
        print("booted Linux", vm.run("uname -r"))
        vm.run(MOCK_DRIVER)
        installation = vm.attempt(INSTALL)
        assert installation.returncode == 0, f"{installation.stderr}\n{journal(vm)}"
        run_tests(vm, tests, lambda: journal(vm))
    finally:
        vm.stop()


if __name__ == "__main__":
    main()
