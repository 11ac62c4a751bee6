# Two commands for newcomers: `make quickstart` and `make test`. `make help` lists the rest.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

# Without its byte code, each process that imports torch would compile it anew: 9.5 instead of 3.8 s.
unexport PYTHONDONTWRITEBYTECODE

# A directory with ff and the C libraries. Packages and the tests of packages then use those, and build none.
BINARIES ?=
FF := $(or $(BINARIES),target/release)/ff
DIST := $(or $(BINARIES),target/dist)
BUILD_RELEASE := $(if $(BINARIES),,release)
BUILD_DIST := $(if $(BINARIES),,dist)
PACKAGES := target/package
# For wheels: pairs of a Python and a torch version. torch 2.15 has dropped Python 3.10.
WHEELS ?= $(filter-out 3.10/2.15 3.10/2.16,$(foreach python,3.10 3.11 3.12 3.13,$(addprefix $(python)/,2.12 2.13 2.14 2.15 2.16)))
# The build that `make python` installs.
PYTHON_PROFILE := release
LIB_DIR := target/$(PYTHON_PROFILE:dev=debug)
PYTHON := .venv/bin/python
PRODUCTS := -p firefly-cli -p firefly-reduce-ffi -p firefly-checkpoint -p firefly-nccl
BUILD_BENCHMARKS := tests/bench/cargo-bench.sh --build
# For check: the commit to compare with.
BASE ?= HEAD
# Arguments for quickstart, sim, ...: make quickstart ARGS=--keep
ARGS ?=
SEEDS ?= 2000
FROM ?= 0
# For sim-sched.
SCHED_SEEDS ?= 5
# For faults.
SECONDS ?= 600
SEED ?= 1
# Losses of each leader: killed, cut off and stopped so many times each.
ROUNDS ?= 12
# For mishap-test, which also takes SEED.
MISHAPS ?= 70
# For fuzz: the total time, and the targets that share it (default: all).
FUZZ_SECONDS ?= 3600
FUZZ_TARGETS ?=

.PHONY: help
help: ## List the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "%-17s %s\n", $$1, $$2}'

## ---- see it ----

.PHONY: quickstart
quickstart: python-dev ## The whole stack trains a PyTorch model, and survives faults
	target/debug/ff quickstart $(ARGS)

.PHONY: native
native: build digits ## The same in under a minute, with a built-in model instead of PyTorch
	target/debug/ff quickstart --native $(ARGS)

.PHONY: install
install: $(BUILD_DIST) ## Install ff under /usr/local, with its services, man pages and completion
	work=$$(mktemp -d); trap 'rm -rf "$$work"' EXIT; \
		deploy/archive/stage.sh $(DIST)/ff "$$work/firefly"; "$$work/firefly/install.sh"

.PHONY: uninstall
uninstall: ## Remove what `make install` has installed
	@deploy/archive/uninstall.sh

## ---- packages, written to target/package ----

.PHONY: packages
packages: $(BUILD_DIST) ## All packages of a release, checked, with checksums
	rm -rf $(PACKAGES)
	$(MAKE) --no-print-directory BINARIES=$(DIST) deb archive image wheels
	$(MAKE) --no-print-directory check-packages
	$(MAKE) --no-print-directory checksums

.PHONY: deb
deb: $(BUILD_DIST) ## A Debian package: ff, services, man pages
	@deploy/setup.sh deb
	deploy/debian/build.sh $(DIST)/ff $(PACKAGES)

.PHONY: archive
archive: $(BUILD_DIST) ## An archive with the same content and an installer, for other distributions
	deploy/archive/build.sh $(DIST)/ff $(PACKAGES)

.PHONY: image
image: $(BUILD_DIST) ## A container image of ff, for podman, docker and containerd
	python3 deploy/image/build.py $(DIST)/ff $(PACKAGES)/firefly-image.tar

.PHONY: wheel
wheel: torch $(BUILD_DIST) ## A wheel of the Python package for the torch in .venv; installing it needs no compiler
	@# Modules that are gone would still be packed.
	@[ ! -d python/build ] || find python/build -name '*.py' -delete
	trap 'rm -f python/LICENSE python/NOTICE-THIRD-PARTY.txt' EXIT; cp LICENSE python; \
		$(PYTHON) deploy/release/notices.py python firefly-reduce-ffi firefly-checkpoint firefly-nccl; \
		FIREFLY_LIB_DIR=$(abspath $(DIST)) $(PYTHON) -m pip wheel --quiet --disable-pip-version-check \
		--no-build-isolation --no-deps --wheel-dir $(PACKAGES) ./python
	@ls $(PACKAGES)/firefly_cluster-*.whl

.PHONY: wheels
wheels: $(BUILD_DIST) ## Wheels for all supported versions of Python and torch, or for some: WHEELS=3.12/2.16
	deploy/release/wheels.sh $(DIST) $(PACKAGES) $(WHEELS)

.PHONY: check-packages
check-packages: ## Check that the packages have third-party notices, and work on glibc 2.34 and Ubuntu 22.04
	@deploy/setup.sh old-runtime
	shopt -s nullglob; python3 deploy/release/portability.py .cache/old-runtime $(PACKAGES)/*.{deb,tar,tar.gz,whl}

.PHONY: checksums
checksums: ## Write SHA256SUMS for the packages
	cd $(PACKAGES) && sha256sum firefly* | tee SHA256SUMS

.PHONY: check-tag
check-tag: ## Check that a tag names this version: make check-tag TAG=v0.6.0
	@version=$$(sed -n 's/^version = "\(.*\)"$$/\1/p' Cargo.toml); [ "$${TAG:-}" = "v$$version" ] || \
		{ echo "cannot release '$${TAG:-}': Cargo.toml has version $$version, so the tag must be v$$version" >&2; exit 1; }

.PHONY: lint-release
lint-release: ## actionlint and shellcheck on the workflows and the release scripts
	@deploy/setup.sh actionlint
	PATH=$(CURDIR)/.cache/actionlint/bin:$$PATH; actionlint .github/workflows/*.yml; shellcheck deploy/{archive,release}/*.sh

.PHONY: deny
deny: ## Check the crates' licences and security advisories; offline: make deny ARGS=licenses
	@deploy/setup.sh deny
	.cache/deny/bin/cargo-deny --locked check $(ARGS)

.PHONY: constraints
constraints: torch ## Update the pinned Python packages: make constraints ARGS=--upgrade
	deploy/setup.sh constraints

## ---- build ----

.PHONY: setup-build torch
setup-build:
	@deploy/setup.sh build
torch:
	@deploy/setup.sh torch

.PHONY: build
build: setup-build ## Build ff and the C libraries for the demo and the tests, in target/debug
	tests/cargo.sh build $(PRODUCTS)

.PHONY: python-dev
python-dev: setup-build ## The same, and install the firefly Python package of that build into .venv
	@$(MAKE) --no-print-directory -j2 torch build # One waits for the network, the other for the processor.
	@$(MAKE) --no-print-directory python PYTHON_PROFILE=dev

.PHONY: release
release: setup-build ## Build ff and the C libraries in release mode
	cargo build --release $(PRODUCTS)

.PHONY: dist
dist: setup-build ## The same fully optimised, for packages; takes longer
	cargo build --profile dist $(PRODUCTS)

.PHONY: python
python: ## Build and install the firefly Python package into .venv (release library)
	FIREFLY_PROFILE=$(PYTHON_PROFILE) FIREFLY_LIB_DIR="$(CURDIR)/$(LIB_DIR)" $(PYTHON) -m pip install --quiet \
		--disable-pip-version-check --no-build-isolation --no-deps ./python

.PHONY: digits
digits: ## Fetch the digits for the native quickstart
	@deploy/setup.sh digits
	@deploy/digits/fetch.sh .cache

.PHONY: book
book: ## The manual as a searchable site, in target/book
	@deploy/setup.sh book
	PATH=$$PATH:.cache/book/bin mdbook build

## ---- test ----

.PHONY: test
test: ## Everything that must pass, or some of it: PARTS="lint unit simulation python end-to-end"
	@tests/run.sh

.PHONY: check
check: ## The lint and the tests that your changes can affect: make check BASE=origin/main
	@deploy/setup.sh build test torch checks
	@python3 tests/affected.py $(BASE) $(ARGS)

.PHONY: lint
lint: ## rustfmt, clippy, ruff and mypy
	@PARTS=lint tests/run.sh

.PHONY: sim
sim: setup-build ## More simulation: make sim SEEDS=20000 FROM=7000
	FIREFLY_SIM_SEEDS=$(SEEDS) FIREFLY_SIM_FROM=$(FROM) tests/cargo.sh test -p firefly-sim --test all promises -- --nocapture --skip library::
	@# A failure of these can be replayed only if no other test shares their process.
	FIREFLY_SIM_SEEDS=$(SEEDS) FIREFLY_SIM_FROM=$(FROM) tests/cargo.sh test -p firefly-sim --test all library::promises -- --nocapture
	FIREFLY_SIM_SEEDS=$(SEEDS) FIREFLY_SIM_FROM=$(FROM) tests/cargo.sh test -p scheduler-diagnosis --lib sim::

.PHONY: sim-sched
sim-sched: setup-build ## How well the scheduler schedules, simulated: make sim-sched OPENB=DIR SCHED_SEEDS=5
	cargo bench -p scheduler-sim --bench quality -- --seeds $(SCHED_SEEDS) $(if $(OPENB),--openb $(OPENB)) $(ARGS)

.PHONY: faults
faults: build ## Real processes under faults, with a history checker: make faults SECONDS=600 SEED=7
	FIREFLY_FAULTS_SECONDS=$(SECONDS) FIREFLY_FAULTS_SEED=$(SEED) FIREFLY_FAULTS_ROUNDS=$(ROUNDS) \
		tests/cargo.sh test -p firefly-tests --test all -- --include-ignored --nocapture nemesis:: mounts:: durability:: outages:: \
		differential:: --test-threads=1

.PHONY: fuzz
fuzz: setup-build ## Fuzz the decoders and parsers: make fuzz FUZZ_SECONDS=600 FUZZ_TARGETS=scripts
	@deploy/setup.sh fuzz
	tests/fuzz/run.sh $(FUZZ_SECONDS) $(FUZZ_TARGETS)

.PHONY: upgrade
upgrade: setup-build ## Rolling upgrade from the previous release, and rollback, under load
	@deploy/setup.sh bench
	tests/upgrade/run.sh

.PHONY: page-test
page-test: setup-build ## The web page in Chromium: work, accessibility, the first view of a large site
	@deploy/setup.sh page torch checks trainers
	tests/page/run.sh

.PHONY: rdma
rdma: setup-build ## fs3 and collectives over real verbs, in virtual machines with Soft-RoCE
	tests/rdma-vm/selftest.sh
	tests/rdma-vm/run.sh

.PHONY: kubernetes-test
kubernetes-test: $(BUILD_RELEASE) ## The image, the manifests and the CSI driver under a real kubelet; needs root
	@deploy/setup.sh kubernetes
	tests/kubernetes/run.sh $(FF)

.PHONY: systemd-test
systemd-test: $(BUILD_RELEASE) ## The packages, their units and docs/lab-setup.md under a real systemd; needs root
	@deploy/setup.sh deb systemd
	tests/systemd/run.sh $(FF) units
	tests/systemd/run.sh $(FF) lab_setup
	tests/systemd/run.sh $(FF) recovery

.PHONY: mishap-test
mishap-test: $(BUILD_RELEASE) $(if $(filter --no-torch,$(ARGS)),,torch) ## Endurance test of a lab's cluster; needs root: make mishap-test SEED=7 MISHAPS=70
	@deploy/setup.sh deb systemd
	tests/systemd/run.sh $(FF) mishaps --seed $(SEED) --mishaps $(MISHAPS) $(ARGS)

.PHONY: vm-test
vm-test: $(BUILD_RELEASE) ## Containers and limits on Debian's kernel with systemd, in a virtual machine; needs root
	@deploy/setup.sh deb rdma vm
	tests/systemd/run-vm.sh $(FF) $(ARGS)

.PHONY: slurm-test
slurm-test: torch release ## The same scripts and commands on real Slurm and on Firefly, compared; needs root
	@deploy/setup.sh mpi slurm
	$(PYTHON) -m pytest -q tests/slurm/test_corpus.py tests/slurm/test_options.py tests/slurm/test_fs3.py --binary=$(FF) $(ARGS)

.PHONY: clients-test
clients-test: torch release ## submitit, Hydra, Lightning, Snakemake, Dask, Parsl, Ray and Accelerate; needs root
	@deploy/setup.sh slurm clients
	$(PYTHON) -m pytest -q tests/slurm/test_clients.py --binary=$(FF) $(ARGS)

.PHONY: torch-suite
torch-suite: torch release python ## torch's own distributed tests on ffreduce, at 2, 3 and 4 ranks, twice
	@deploy/setup.sh checks
	$(PYTHON) python/suite/torch_suite.py $(ARGS)

.PHONY: probe-suites
probe-suites: torch build ## The tests of CPython and torch, compared with and without the probe
	$(PYTHON) tests/bench/probe_suites.py --ff target/debug/ff $(ARGS)

.PHONY: asan
asan: setup-build torch ## The torch backend's tests under AddressSanitizer: make asan ARGS=python/tests/test_scale.py
	RUSTC_WRAPPER=$(CURDIR)/tests/asan/rustc.sh cargo build --target-dir target/asan/build -p firefly-reduce-ffi
	tests/asan/run.sh target/asan/build/debug $(PYTHON) $(ARGS)

.PHONY: valgrind
valgrind: torch release python ## The unsafe code of the data path, and a real mount, under valgrind's memcheck; needs root
	@deploy/setup.sh checks test valgrind
	$(PYTHON) tests/valgrind/memcheck.py $(FF)

.PHONY: kill-matrix
kill-matrix: setup-build ## Deaths and stops of ranks before, in and after every collective: all of them
	FIREFLY_KILL_MATRIX=all cargo test --release -p firefly-reduce --test all kill_matrix -- --nocapture

.PHONY: test-slow
test-slow: test ## make test, then the slow Rust and Python tests, packaging among them
	@deploy/setup.sh backups deb faults mpi notebooks sglang trainers
	tests/cargo.sh nextest run --profile slow --run-ignored only --workspace
	$(PYTHON) -m pytest -q -m slow python/tests

.PHONY: test-oldest-torch
test-oldest-torch: build ## The Python tests on the oldest supported torch
	@deploy/setup.sh torch checks
	tests/oldest-torch.sh

.PHONY: test-all
test-all: book lint-release test-slow test-oldest-torch sim faults rdma kubernetes-test systemd-test mishap-test vm-test slurm-test clients-test kill-matrix torch-suite probe-suites asan valgrind ## The long runs too

.PHONY: bench-client
bench-client: setup-build ## Everyday work and DLIO beside MooseFS and SeaweedFS, and many clients; needs root
	@deploy/setup.sh bench torch checks loaders servers fs-peers
	$(BUILD_BENCHMARKS) --bench=many_clients
	tests/bench/with-peers.sh tests/bench/client.sh $(DIST)/ff .cache/loaders/bin/python

.PHONY: bench-faults
bench-faults: torch release python ## Hangs, stragglers, goodput and preemption with unchanged trainers
	@deploy/setup.sh checks trainers
	.cache/trainers/bin/python tests/bench/faults.py --ff $(FF) --json .cache/bench/faults.json $(ARGS)
	$(PYTHON) tests/bench/shapes.py --ff $(FF)

.PHONY: bench-deepseek
bench-deepseek: torch release python ## A step of a small DeepSeek-V3 with ep=2, against torchtitan
	@deploy/setup.sh checks torchtitan
	.cache/torchtitan/bin/python tests/bench/deepseek.py $(ARGS)

.PHONY: bench-data-path
bench-data-path: setup-build ## The targets of the data path: measured, and from the instruments
	@deploy/setup.sh bench test torch valgrind
	$(BUILD_BENCHMARKS) --bench=data_path
	$(MAKE) python LIB_DIR=$(DIST)
	tests/bench/data_path.sh $(DIST)/ff $(PYTHON)

.PHONY: bench
bench: bench-data-path bench-client digits ## Figures, as ratios against peers in the same run
	@deploy/setup.sh containers checks mpi-peers trainers
	@# Nothing may be compiled while a cluster is measured.
	$(BUILD_BENCHMARKS) --bench={kernels,coding,fat_tree,cluster,engine,crowd,scale}
	$(MAKE) python LIB_DIR=$(DIST)
	tests/bench/run.sh $(DIST)/ff $(PYTHON)
	tests/bench/cargo-bench.sh scale

.PHONY: clean
clean: ## Remove build output (keeps .venv)
	cargo clean
	rm -rf .cache python/build
