#!/usr/bin/env bash
# Installs what is missing to build, test and run Firefly on Debian 12: system packages, and a
# Python environment in the project folder. Says what it does; does nothing that is done already.
#
#   deploy/setup.sh build    compiler, protoc                                  (seconds)
#   deploy/setup.sh torch    .venv with the pinned torch         (3 GB to fetch, 2-5 minutes, once)
#   deploy/setup.sh test     tools that tests use (cargo-nextest, git, ...)    (seconds)
#   deploy/setup.sh checks   what lints and tests the Python package, in .venv, and promtool (seconds)
#   deploy/setup.sh constraints  regenerates deploy/constraints.txt; ARGS has options for uv (a minute)
#   deploy/setup.sh fuzz     cargo-fuzz, and a C++ compiler for libFuzzer      (a minute)
#   deploy/setup.sh book     mdBook, in .cache                                 (seconds with conda)
#   deploy/setup.sh deb      what makes a Debian package                       (seconds)
#   deploy/setup.sh backups  two versions of restic, borg, rsync               (seconds)
#   deploy/setup.sh sglang   SGLang's 3FS client, without its dependencies     (seconds)
#   deploy/setup.sh faults   nftables and libfaketime                          (seconds)
#   deploy/setup.sh wheels   GCC 11, which compiles the wheels of a release    (seconds)
#   deploy/setup.sh python-3.12  that Python, in .cache                        (seconds)
#   deploy/setup.sh old-runtime  glibc 2.34 and the libraries of GCC 11, in .cache (seconds)
#   deploy/setup.sh actionlint  actionlint and shellcheck, in .cache           (seconds)
#   deploy/setup.sh deny     cargo-deny, in .cache                             (seconds)
#   deploy/setup.sh valgrind  a current valgrind, in .cache                    (seconds)
#   deploy/setup.sh digits   pip, which fetches the digits                     (seconds)
#   deploy/setup.sh bench    fio, iperf3, tc, Open MPI, podman                 (a minute)
#   deploy/setup.sh servers  an S3 server, rclone and etcd, in .cache          (half a minute)
#   deploy/setup.sh containers  OCI runtimes and image tools; a registry and sshd, unpacked in .cache (half a minute)
#   deploy/setup.sh notebooks  JupyterLab and TensorBoard, in .cache           (a minute)
#   deploy/setup.sh page     Chromium and, in .cache, what drives it; needs Node.js 26 (a minute)
#   deploy/setup.sh rdma     what the virtual machines of tests/rdma-vm need   (half a minute)
#   deploy/setup.sh kubernetes  Kubernetes, containerd and network plugins, in .cache (a minute)
#   deploy/setup.sh systemd  a minimal Debian with systemd, in .cache          (a minute)
#   deploy/setup.sh vm       Debian's kernel and a system disk, in .cache; after rdma (two minutes)
#   deploy/setup.sh slurm    Debian's Slurm and MariaDB, unpacked in .cache    (seconds)
#   deploy/setup.sh mpi      Open MPI and the PMIx library                     (half a minute)
#   deploy/setup.sh mpi-peers Open MPI, MPICH, Intel MPI and oneCCL, in .cache (half a minute)
#   deploy/setup.sh loaders  DLIO, WebDataset and Streaming, in .cache; after checks (a minute)
#   deploy/setup.sh torchtitan  the torchtitan of bench-deepseek, in .cache; after checks (seconds)
#   deploy/setup.sh fs-peers MooseFS, unpacked in .cache; after servers        (seconds)
#   deploy/setup.sh clients  submitit, Lightning, Snakemake, Ray, ..., in .cache (two minutes)
#   deploy/setup.sh trainers DeepSpeed, torchtitan, Megatron, TRL, ..., in .cache; after checks (two minutes)
set -euo pipefail
cd "$(dirname "$0")/.."

say() { printf '\033[1m== %s\033[0m\n' "$*"; }
die() { printf 'setup: %s\n' "$*" >&2; exit 1; }

# need COMMAND-OR-FILE PACKAGE ...: collects the packages whose command or file is not there.
missing=()
need() {
    case $1 in
        /*) [ -e "$1" ] || missing+=("$2") ;;
        *) command -v "$1" >/dev/null 2>&1 || missing+=("$2") ;;
    esac
}

constraints=deploy/constraints.txt
torch_packages=(torch numpy scikit-learn pytest ninja expecttest setuptools wheel)
# The linters, and the libraries that the tests run Firefly with.
check_packages=(ruff mypy griffe fsspec pandas pyarrow datasets transformers peft torchao timm accelerate tensorboard wandb)

tool_version() { sed -n "s/^# tool: $1==//p" "$constraints"; }
torch_version() { .venv/bin/python -c 'import importlib.metadata as m; print(m.version("torch"))' 2>/dev/null || true; }

# into_venv GROUP PACKAGE...: installs the pinned versions, unless .venv/GROUP.pins records that they are installed.
into_venv() {
    local record=.venv/$1.pins pins=.venv/constraints.txt wanted torch
    shift
    wanted=$(echo "# $*"; cat "$constraints")
    [ "$(cat "$record" 2>/dev/null)" != "$wanted" ] || return 0
    say "fetching into .venv: $*"
    torch=$(torch_version)
    # The CI cache may have hard links to these files, so they are replaced and never overwritten.
    rm -f "$pins"
    if [ -z "$torch" ] || grep -qsE "^torch==$torch( |$)" "$constraints" .venv/torch.pins; then
        cp "$constraints" "$pins"
    else
        # The user has chosen this torch, for example a CPU-only build. It has its own bounds for these packages.
        say "keeping torch $torch; for the pinned version, delete .venv"
        { grep -vE '^(torch|triton|nvidia-|cuda-|setuptools)' "$constraints"; printf '%s\n' "torch==$torch" 'setuptools>=77'; } >"$pins"
    fi
    local pip=(.venv/bin/python -m pip --quiet --disable-pip-version-check install -c "$pins")
    # uv takes a quarter of pip's CPU time, but does not know pip's mirrors and proxies.
    { "${pip[@]}" uv && .venv/bin/uv pip install --quiet --no-cache --python .venv/bin/python -c "$pins" "$@"; } ||
        { say "uv failed; retrying with pip"; "${pip[@]}" "$@"; }
    # The first import writes the byte code for all later ones.
    [ "$(torch_version)" = "$torch" ] || .venv/bin/python -c 'import torch'
    rm -f "$record"
    echo "$wanted" >"$record"
}

install_missing() {
    [ ${#missing[@]} -gt 0 ] || return 0
    command -v apt-get >/dev/null 2>&1 || die "please install: ${missing[*]}"
    [ "$(id -u)" = 0 ] || die "please install as root: apt-get install ${missing[*]}"
    say "installing system packages: ${missing[*]}"
    export DEBIAN_FRONTEND=noninteractive
    apt-get update -qq
    apt-get install -y -qq -o DPkg::Lock::Timeout=300 --no-install-recommends "${missing[@]}" >/dev/null
    missing=()
}

# unpack NAME PACKAGE...: unpacks packages in .cache/NAME. Installing them would start their services.
unpack() {
    [ ! -e ".cache/$1/complete" ] || return 0
    say "fetching $2 and other packages into .cache/$1"
    rm -rf ".cache/$1"
    mkdir -p ".cache/$1"
    (
        cd ".cache/$1"
        fetch=(apt-get -qq -o APT::Sandbox::User=root download "${@:2}")
        "${fetch[@]}" || { apt-get update -qq && "${fetch[@]}"; }
        for package in *.deb; do dpkg-deb -x "$package" . && rm "$package"; done
        touch complete
    )
}

# debian_root FILE PACKAGES: a tar file of a minimal Debian with systemd and more packages, separated by commas.
debian_root() {
    say "building a minimal Debian in $1"
    mkdir -p "$(dirname "$1")"
    # The machine's own release, because the package and systemd-nspawn use its libraries.
    mmdebstrap --quiet --variant=apt --include="systemd,libpam-systemd,dbus,adduser,procps,$2" \
        "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$1.partial.tar"
    mv "$1.partial.tar" "$1"
}

find_conda() { command -v micromamba || command -v mamba || command -v conda; }

# from_conda NAME PACKAGE...: installs packages from conda-forge in .cache/NAME.
from_conda() {
    [ "$(cat ".cache/$1/complete" 2>/dev/null)" != "${*:2}" ] || return 0
    conda=$(find_conda) || die "cannot fetch $2 from conda-forge: install micromamba, mamba or conda"
    say "fetching ${*:2} into .cache/$1"
    rm -rf ".cache/$1"
    "$conda" create -y -q -p "$PWD/.cache/$1" --override-channels -c conda-forge "${@:2}" >/dev/null
    echo "${*:2}" >".cache/$1/complete"
}

# beside_venv NAME REQUIREMENTS [PIP-OPTION]: a Python environment in .cache/NAME. It uses the packages of .venv, torch and pip
# among them, and leaves them unchanged.
beside_venv() {
    ! cmp -s "$2" ".cache/$1/requirements.txt" || return 0
    say "fetching the packages of $2 into .cache/$1"
    .venv/bin/python -m venv --without-pip "$(realpath -m ".cache/$1")"
    local packages='import site; print(site.getsitepackages()[0])'
    .venv/bin/python -c "$packages" >"$(".cache/$1/bin/python" -c "$packages")/project.pth"
    ".cache/$1/bin/python" -m pip install --quiet --disable-pip-version-check -r "${@:2}"
    cp "$2" ".cache/$1/requirements.txt"
}

python_for_venv() {
    for candidate in python3 python3.11; do
        if command -v "$candidate" >/dev/null 2>&1 && "$candidate" -c 'import venv, ensurepip' 2>/dev/null; then
            command -v "$candidate"
            return
        fi
    done
}

for part in "$@"; do
    case $part in
        build)
            need cc gcc
            need protoc protobuf-compiler
            need /usr/include/google/protobuf/any.proto libprotobuf-dev
            need /usr/include/stdio.h libc6-dev
            install_missing
            command -v cargo >/dev/null 2>&1 || die "there is no cargo: install Rust (https://rustup.rs), then run this again"
            ;;
        test)
            need git git
            need python3 python3
            need ip iproute2
            need tar tar
            need xz xz-utils
            need mkfs.xfs xfsprogs
            need restic restic
            install_missing
            cargo nextest --version >/dev/null 2>&1 ||
                { say "building cargo-nextest"; cargo install --quiet --locked "cargo-nextest@$(tool_version cargo-nextest)"; }
            ;;
        fuzz)
            need g++ g++
            install_missing
            cargo fuzz --version >/dev/null 2>&1 || { say "building cargo-fuzz"; cargo install --quiet --debug --locked cargo-fuzz; }
            ;;
        book)
            if ! command -v mdbook >/dev/null 2>&1 && [ ! -x .cache/book/bin/mdbook ]; then
                say "fetching mdBook into .cache/book"
                if conda=$(find_conda); then
                    "$conda" create -y -q -p "$PWD/.cache/book" --override-channels -c conda-forge mdbook >/dev/null
                else
                    cargo install --quiet --debug --locked --root .cache/book mdbook
                fi
            fi
            ;;
        sglang)
            # Its dependencies need a GPU, and its 3FS client needs none of them.
            [ -d .cache/sglang ] || .venv/bin/python -m pip install --quiet --disable-pip-version-check --no-deps \
                --no-compile --target .cache/sglang "sglang==$(tool_version sglang)"
            ;;
        backups)
            need restic restic
            need borg borgbackup
            need rsync rsync
            install_missing
            from_conda restic "restic==$(tool_version restic)"
            ;;
        faults)
            need nft nftables
            need faketime faketime
            install_missing
            ;;
        deb)
            need dh debhelper
            need python3 python3
            install_missing
            ;;
        wheels)
            need g++-11 g++-11
            install_missing
            ;;
        python-3.*) from_conda "$part" "python=${part#python-}" ;;
        old-runtime)
            need objdump binutils
            install_missing
            from_conda old-runtime sysroot_linux-64=2.34 libgcc-ng=11.2 libstdcxx-ng=11.2
            ;;
        valgrind)
            # Debian's does not know the system calls that create a mount. Memcheck needs the C library's symbols.
            need /usr/share/doc/libc6-dbg libc6-dbg
            install_missing
            from_conda valgrind 'valgrind>=3.24'
            ;;
        deny) from_conda deny "cargo-deny==$(tool_version cargo-deny)" ;;
        actionlint) from_conda actionlint actionlint shellcheck ;;
        digits)
            python3 -m pip --version >/dev/null 2>&1 || missing+=(python3-pip)
            install_missing
            ;;
        bench)
            need fio fio
            need /usr/include/fuse3/fuse_lowlevel.h libfuse3-dev
            need /usr/include/liburing.h liburing-dev
            need iperf3 iperf3
            need tc iproute2
            need podman podman
            need mmdebstrap mmdebstrap
            need /usr/include/isa-l.h libisal-dev
            install_missing
            ;;
        rdma)
            need qemu-system-x86_64 qemu-system-x86
            # The commands of these exist in other packages too.
            need /usr/share/doc/busybox-static busybox-static
            need /etc/libibverbs.d/rxe.driver ibverbs-providers
            need /usr/include/infiniband/verbs.h libibverbs-dev
            need /usr/include/stdio.h libc6-dev
            need ibv_devices ibverbs-utils
            need cc gcc
            need cpio cpio
            need depmod kmod
            need rdma iproute2
            need xz xz-utils
            install_missing
            ;;
        servers)
            # Debian has no light S3 server. Nothing is installed on the system, where it would be started.
            servers=()
            for name in seaweedfs etcd rclone; do servers+=("$name==$(tool_version "$name")"); done
            if [ "$(cat .cache/servers/complete 2>/dev/null)" != "${servers[*]}" ]; then
                rm -rf .cache/servers
                mkdir -p .cache
                conda=$(find_conda || true)
                if [ -z "$conda" ]; then
                    why="they come from conda-forge, and there is no micromamba, mamba or conda"
                else
                    say "fetching an S3 server, rclone and etcd into .cache/servers"
                    why="conda-forge did not give them"
                    "$conda" create -y -q -p "$PWD/.cache/servers" --override-channels -c conda-forge "${servers[@]}" \
                        >/dev/null && echo "${servers[*]}" >.cache/servers/complete && why=
                fi
                if [ -n "$why" ]; then
                    mkdir -p .cache/servers
                    echo "$why" | tee .cache/servers/why-not >&2
                fi
            fi
            ;;
        kubernetes)
            need ip iproute2
            need openssl openssl
            need pgrep procps
            need strip binutils
            need /usr/share/doc/busybox-static busybox-static
            need /usr/share/doc/libseccomp2 libseccomp2
            need /usr/sbin/dnsmasq dnsmasq-base
            need /usr/lib/python3/dist-packages/grpc python3-grpcio
            install_missing
            if [ ! -e .cache/kubernetes/complete ]; then
                conda=$(find_conda) ||
                    die "cannot fetch Kubernetes from conda-forge: install micromamba, mamba or conda"
                say "fetching Kubernetes and containerd into .cache/kubernetes"
                rm -rf .cache/kubernetes
                "$conda" create -y -q -p "$PWD/.cache/kubernetes" --override-channels -c conda-forge \
                    kubernetes-server kubernetes-node kubernetes-client etcd >/dev/null
                # Unpacked, because installing containerd would start it on this machine.
                (
                    cd .cache/kubernetes
                    fetch=(apt-get -qq -o APT::Sandbox::User=root download containerd runc containernetworking-plugins)
                    "${fetch[@]}" || { apt-get update -qq && "${fetch[@]}"; }
                    for package in *.deb; do dpkg-deb -x "$package" debian && rm "$package"; done
                    touch complete
                )
            fi
            ;;
        systemd)
            need ip iproute2
            need python3 python3
            need mmdebstrap mmdebstrap
            need mkfs.ext4 e2fsprogs
            install_missing
            packages=systemd-container,iproute2,ufw,python3,libfaketime
            if [ "$(cat .cache/systemd/packages 2>/dev/null)" != "$packages" ]; then
                debian_root .cache/systemd/root.tar "$packages"
                echo "$packages" > .cache/systemd/packages
            fi
            ;;
        vm)
            need python3 python3
            need mmdebstrap mmdebstrap
            need mkfs.ext4 e2fsprogs
            install_missing
            tests/rdma-vm/fetch-kernel.sh linux-image-amd64 .cache/vm/kernel
            packages=kmod,e2fsprogs,crun,skopeo,umoci,squashfs-tools
            if [ "$(cat .cache/vm/packages 2>/dev/null)" != "$packages" ]; then
                debian_root .cache/vm/root.tar "$packages"
                rm -rf .cache/vm/{root,root.img} && mkdir .cache/vm/root
                tar -C .cache/vm/root -xf .cache/vm/root.tar
                mkfs.ext4 -q -d .cache/vm/root .cache/vm/root.img 8G
                rm -r .cache/vm/{root,root.tar}
                echo "$packages" > .cache/vm/packages
            fi
            ;;
        mpi-peers)
            # Each has its own libmpi and mpiexec, so each gets an environment.
            # oneccl-cpu needs libccl.so.2 from oneccl, and then replaces that package's library for GPUs.
            for packages in openmpi mpich "impi-rt impi-devel oneccl oneccl-cpu oneccl-cpu-devel"; do
                peer=.cache/mpi/${packages%%[ -]*}
                pinned=$(for package in $packages; do echo "$package==$(tool_version "$package")"; done)
                ! cmp -s - "$peer/installed" <<<"$pinned" || continue
                python3 -m venv --clear "$peer"
                xargs -n 1 "$peer/bin/pip" install --quiet --disable-pip-version-check --no-deps <<<"$pinned"
                echo "$pinned" >"$peer/installed"
            done
            ;;
        mpi)
            need mpirun openmpi-bin
            need /usr/share/doc/libopenmpi-dev libopenmpi-dev
            need /usr/share/doc/libpmix-dev libpmix-dev
            need pkg-config pkg-config
            install_missing
            ;;
        slurm)
            need ip iproute2
            need jq jq
            install_missing
            unpack slurm slurmctld slurmd slurmdbd slurm-client slurm-wlm-basic-plugins slurm-wlm-mysql-plugin munge \
                libmunge2 mariadb-server-core libmariadb3 libaio1 liburing2 libnuma1 libhwloc15 libjson-c5 libyaml-0-2
            # The packages make these links with update-alternatives.
            for program in .cache/slurm/usr/sbin/*-wlm; do ln -sf "${program##*/}" "${program%-wlm}"; done
            ;;
        containers)
            need crun crun
            need runc runc
            need skopeo skopeo
            need umoci umoci
            need mksquashfs squashfs-tools
            need zstd zstd
            need /usr/sbin/mkfs.ext4 e2fsprogs
            need ssh openssh-client
            need rsync rsync
            need /usr/share/doc/libwrap0 libwrap0
            install_missing
            unpack containers docker-registry openssh-server openssh-sftp-server
            ;;
        loaders) beside_venv loaders tests/bench/loaders-requirements.txt --no-deps ;;
        torchtitan) beside_venv torchtitan tests/bench/torchtitan-requirements.txt --no-deps ;;
        fs-peers)
            need fusermount3 fuse3
            need ip iproute2
            install_missing
            unpack moosefs moosefs-master moosefs-chunkserver moosefs-client libmfsio1
            ;;
        clients) beside_venv clients tests/slurm/clients/requirements.txt ;;
        trainers) beside_venv trainers python/tests/trainers/requirements.txt ;;
        notebooks)
            if [ ! -x .cache/notebooks/bin/tensorboard ]; then
                say "fetching JupyterLab and TensorBoard into .cache/notebooks"
                .venv/bin/python -m venv .cache/notebooks
                .cache/notebooks/bin/python -m pip install --quiet --disable-pip-version-check jupyterlab tensorboard
            fi
            ;;
        page)
            need chromium chromium
            command -v npm >/dev/null 2>&1 || die "there is no npm: install Node.js 26 (https://nodejs.org), then run this again"
            install_missing
            # npm writes the second when it is done.
            if ! cmp -s tests/page/package-lock.json .cache/page/package-lock.json ||
                [ ! -e .cache/page/node_modules/.package-lock.json ]; then
                say "fetching axe-core, lighthouse and what drives the browser into .cache/page"
                mkdir -p .cache/page
                cp tests/page/package.json tests/page/package-lock.json .cache/page
                npm ci --prefix .cache/page --engine-strict --ignore-scripts --no-audit --no-fund --loglevel error
            fi
            ;;
        checks)
            into_venv checks "${check_packages[@]}"
            # The package would start a server: only the tool is taken out of it, 19 MB.
            if ! command -v promtool >/dev/null 2>&1 && [ ! -x .cache/promtool/usr/bin/promtool ]; then
                say "fetching promtool into .cache"
                mkdir -p .cache/promtool
                (
                    cd .cache/promtool
                    apt-get download -qq prometheus && dpkg-deb -x prometheus_*.deb . && rm prometheus_*.deb
                ) >/dev/null 2>&1 || say "Debian did not give it: metrics are not judged by it"
            fi
            ;;
        torch)
            need g++ g++
            if [ -z "$(python_for_venv)" ]; then missing+=(python3-venv python3-dev); fi
            install_missing
            python=$(python_for_venv)
            [ -n "$python" ] || die "no Python with venv was found"
            "$python" -c 'import os, sysconfig; raise SystemExit(not os.path.exists(os.path.join(sysconfig.get_paths()["include"], "Python.h")))' \
                || { missing+=(python3-dev); install_missing; }
            if [ ! -x .venv/bin/python ]; then
                say "making a Python environment in .venv"
                "$python" -m venv .venv
            fi
            if [ -z "$(torch_version)" ]; then
                free=$(df --output=avail -BG . | tail -n 1 | tr -dc 0-9)
                [ "$free" -ge 10 ] || die "torch needs about 9 GB of disk while it installs and ${free} GB are free here"
                say "torch is a download of about 3 GB, which takes 2 to 5 minutes"
            fi
            into_venv torch "${torch_packages[@]}"
            ;;
        constraints)
            read -ra options <<<"${ARGS:-}"
            header=$(grep '^#' "$constraints")
            # One resolution for Python 3.10 and newer. uv keeps the versions in its output file where it can.
            printf '%s\n' uv "${torch_packages[@]}" "${check_packages[@]}" | .venv/bin/uv pip compile - --quiet \
                --universal --python-version 3.10 --no-header --no-annotate --output-file "$constraints" "${options[@]}"
            versions=$(grep -v '^#' "$constraints")
            printf '%s\n' "$header" "$versions" >"$constraints"
            ;;
        *) die "unknown part: $part" ;;
    esac
done
