# One place for what people and CI run. `make help` lists the targets.

CARGO ?= cargo
# `make demo DATASET_MB=1024` moves a redis that holds a gigabyte.
DATASET_MB ?= 0
TARGET_DIR := $(or $(CARGO_TARGET_DIR),$(CURDIR)/target)
MIGD := $(TARGET_DIR)/release/migd
PREFIX ?= /usr/local
# Huge pages spare the compiler nine of ten page faults.
COMPILER_MEMORY := MALLOC_CONF=thp:always,metadata_thp:always

# What is needed from Debian, and what for:
#   redis-server                      the server of the demonstration (only its program; Debian's own instance is not started)
#   redis-tools memcached nginx-light iperf3 curl python3   unmodified servers and clients that the whole-system tests move
#   dnsmasq-base                      a server that speaks UDP, moved by the tests
#   postgresql                        a server with a user of its own, moved by the tests
#   postfix gunicorn default-jdk-headless python3-lmdb   programs with files of their own, migrated by the tests
#   nftables                          the firewalls of the tests' nodes
#   bird2                             tells routers where jobs are
#   libfaketime                       a clock that jumps
#   iputils-ping tcpdump              programs with sockets of other kinds, moved by the tests
#   bubblewrap gdb openssl            a sandbox, a debugger and certificates for the tests
#   golang-go                         a statically linked Go server, built and moved by the tests
#   etcd-server                       the directory's other engine, for its tests and `migd demo --directory etcd`
#   wrk                               a load generator, for the benchmarks and their test
#   librsvg2-bin fonts-dejavu-core    draw the charts of the benchmarks
# `make criu` names what CRIU is built from (Debian 12's own CRIU does not work on new kernels).
DEMO_PACKAGES := redis-server
BENCH_PACKAGES := redis-server redis-tools nginx-light wrk fonts-dejavu-core librsvg2-bin
# About how long `make results` may measure; single rounds are dropped to stay within it.
MINUTES ?= 20
# The CRIU that `make criu` builds; without it the one on the path is tried.
CRIU := $(TARGET_DIR)/criu/criu
export MIGD_CRIU := $(or $(MIGD_CRIU),$(wildcard $(CRIU)))
ifeq ($(MIGD_CRIU),)
unexport MIGD_CRIU
endif
TEST_PACKAGES := redis-server redis-tools memcached nginx-light iperf3 curl python3 golang-go dnsmasq-base etcd-server nftables postgresql bird2 libfaketime iputils-ping tcpdump bubblewrap gdb openssl wrk \
	postfix gunicorn default-jdk-headless python3-lmdb

.PHONY: all build install dist deb demo test compliance unit system soak-addresses measure-allocation bench bench-flood bench-volumes bench-idle bench-loss soak differential faults databases outages releases fuzz machines compare criu results fmt lint help demo-packages test-packages bench-packages

all: build ## Build the release binary

help: ## List the targets
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 16

build: ## Build the release binary
	$(COMPILER_MEMORY) $(CARGO) build --release --bin migd

install: build ## Put migd on the PATH: into PREFIX/bin, /usr/local/bin by default
	install -D $(MIGD) $(DESTDIR)$(PREFIX)/bin/migd

# What the package is built from: `make deb PACKAGE_PROFILE=dev` is quick, for trying out the package itself.
PACKAGE_PROFILE ?= dist
PACKAGE_VERSION ?= $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
PACKAGE_DIR := $(TARGET_DIR)/package
PACKAGE_PROGRAM = $(TARGET_DIR)/$(PACKAGE_PROFILE:dev=debug)/migd

dist: ## Build the binary for a package, fully optimised, with its debug information in a file beside it
	$(CARGO) build --profile $(PACKAGE_PROFILE) --bin migd
	mkdir -p $(PACKAGE_DIR)
	objcopy --only-keep-debug $(PACKAGE_PROGRAM) $(PACKAGE_DIR)/migd.debug
	objcopy --strip-all --add-gnu-debuglink=$(PACKAGE_DIR)/migd.debug $(PACKAGE_PROGRAM) $(PACKAGE_DIR)/migd

deb: dist ## Build the Debian package target/package/migd_VERSION_amd64.deb
	packaging/build $(PACKAGE_DIR)/migd $(PACKAGE_VERSION) $(PACKAGE_DIR)

demo: build demo-packages ## Show a redis moving between two nodes under load (needs root)
	$(MIGD) demo --dataset-mb $(DATASET_MB)

soak-addresses: ## Simulate 200 nodes taking 60,000 addresses with crashes, partitions and restarts, 1,000 seeds (SEEDS=N, FIRST=N)
	SIM_SEEDS=$(or $(SEEDS),1000) SIM_FIRST=$(or $(FIRST),1) SIM_NODES=200 SIM_TAKES=60000 \
		$(CARGO) test --release --package cluster-addr --test simulation -- --nocapture no_address_is_given_out_twice

measure-allocation: test-packages ## Time allocations: from an own block, and with etcd when a new block is needed
	$(CARGO) test --release --package cluster-addr --lib -- --nocapture allocation_takes_no_time
	$(CARGO) test --release --package cluster-addr --test conformance -- --ignored --nocapture how_long

bench: build bench-packages ## Measure throughput, latency and connections against the kernel's TCP (needs root)
	$(MIGD) bench throughput
	$(MIGD) bench rr

bench-flood: build ## Measure what SYN, ACK, RST and data floods leave of running streams, against the kernel (needs root, three minutes)
	$(MIGD) bench flood

bench-volumes: build ## Migrate a volume of 2 GB in 100,000 files, against rsync (needs root, five minutes; ROUNDS=N)
	@.ci/packages rsync python3 e2fsprogs
	MIGD_BINARY=$(MIGD) $(CARGO) test --package tests --test volume_speed -- --ignored --nocapture

bench-idle: ## Measure what 100,000 idle connections cost in the stack: memory, ticks, one more served
	$(CARGO) bench --package netstack --bench idle

bench-loss: build ## Measure goodput over links with loss against the kernel's CUBIC (needs root, five minutes)
	$(MIGD) bench loss

compare: build bench-packages ## Measure everything against everything: kernel TCP, migd, home-routed, smoltcp, CRIU (needs root)
	$(MIGD) bench compare --minutes $(MINUTES)

criu: ## Build CRIU from Debian's source, to be compared with (needs root; the results do without it)
	.ci/criu $(CRIU)

results: build bench-packages ## Measure all and rewrite docs/results.md with its pictures (needs root; MINUTES=10 for less)
	@[ -n "$$MIGD_CRIU" ] || [ -x $(CRIU) ] || .ci/criu $(CRIU) || echo "CRIU can't be had here: the results will say so"
	[ ! -x $(CRIU) ] || export MIGD_CRIU=$${MIGD_CRIU:-$(CRIU)}; $(MIGD) bench results --out docs --minutes $(MINUTES)

fmt: ## Format the source
	$(CARGO) fmt --all

lint: ## Check format and lints, warnings as errors
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets -- -D warnings

# The demonstration comes before the tests, so that the last line is the tests' own count.
test: lint build test-packages ## Format, lints, the demonstration, unit, property and whole-system tests (needs root)
	$(MIGD) demo
	$(MAKE) unit
	$(MAKE) system
	@if [ -e $(MACHINES)/disk.img ]; then $(MAKE) machines CASES=alike PACKAGE_PROFILE=release; \
		else echo "without virtual machines: make machines makes them"; fi

compliance: ## Show which requirement of which RFC is met where, and by which test it is shown
	$(CARGO) test --quiet --package netstack --test compliance -- --nocapture --test-threads=1

# Properties are tried on the same cases each time; `make soak` draws new ones.
unit: test-packages ## Unit and property tests
	PROPTEST_RNG_SEED=1 $(CARGO) test --workspace --exclude tests

# How many simulated worlds (of three or four connections each) a soak runs.
SOAK_WORLDS ?= 30000
# How many moves, each with its own faults.
SOAK_MOVES ?= 1000000
# And how many pairs of trace and cut.
SOAK_CUTS ?= 100000
# How many new cases of each property.
SOAK_CASES ?= 20000
# How long each test of random file operations runs, and its seed.
SOAK_FILES_SECONDS ?= 300
SOAK_FILES_SEED ?= $(shell date +%s)
SOAK_FILES = FILES_SEED=$(SOAK_FILES_SEED) FILES_SECONDS=$(SOAK_FILES_SECONDS)

soak: build test-packages ## Simulate a hundred thousand connections over bad links, a million moves with faults, every cut of many traces, random file operations during migrations, and new cases of all properties (needs root)
	SIMULATOR_WORLDS=$(SOAK_WORLDS) $(CARGO) test --release --package netstack --test simulator -- --nocapture
	SIMULATED_MOVES=$(SOAK_MOVES) $(CARGO) test --release --package handoff --test simulation
	CUTS=$(SOAK_CUTS) $(CARGO) test --release --package netstack --test cuts -- --nocapture
	PROPTEST_CASES=$(SOAK_CASES) $(CARGO) test --workspace --exclude tests
	$(SOAK_FILES) $(CARGO) test --package volumes --test transfer -- --nocapture random::
	$(SOAK_FILES) MIGD_BINARY=$(MIGD) $(CARGO) test --package tests --test file_operations -- --nocapture

differential: ## Send the same raw packets to Linux's TCP and to the stack, and compare the answers (needs root, two minutes)
	$(CARGO) build --package netplane --example netplane
	$(CARGO) test --package netplane --test differential -- --ignored

# How long a process stands still, or a network is cut, in seconds.
FAULT_SECONDS ?= 20

faults: build test-packages ## Meet each step of a move with kill -9, a stop and a cut network, on each node (needs root, a quarter of an hour)
	MIGD_BINARY=$(MIGD) FAULT_SECONDS=$(FAULT_SECONDS) $(CARGO) test --package tests --test faults -- --ignored --nocapture

# How often each database migrates by `move`, and again by `drain`.
DATABASE_MIGRATIONS ?= 20

databases: build test-packages ## Migrate PostgreSQL, redis, SQLite and LMDB 40 times each between separate and between cloned disks, and check every write (needs root)
	MIGD_BINARY=$(MIGD) MIGRATIONS=$(DATABASE_MIGRATIONS) $(CARGO) test --package tests --test databases -- --test-threads=2 --nocapture

# The binaries of the earlier releases. They are built from their commits, unless you name others.
MIGD_FORMER ?= $(TARGET_DIR)/releases/4a4840d/release/migd
MIGD_SECOND ?= $(TARGET_DIR)/releases/b9b7d21/release/migd

$(TARGET_DIR)/releases/%/release/migd:
	@.ci/packages protobuf-compiler
	mkdir -p $(TARGET_DIR)/releases/$*/source
	git archive $* | tar -x -C $(TARGET_DIR)/releases/$*/source
	cd $(TARGET_DIR)/releases/$*/source && $(CARGO) build --release --target-dir $(TARGET_DIR)/releases/$* --package migd

releases: build test-packages $(MIGD_FORMER) $(MIGD_SECOND) ## Upgrade clusters of releases 0.1.0 and 0.2.0 while jobs and volumes move (needs root; builds both: half an hour)
	MIGD_FORMER=$(abspath $(MIGD_FORMER)) MIGD_SECOND=$(abspath $(MIGD_SECOND)) MIGD_BINARY=$(MIGD) \
		$(CARGO) test --package tests --test releases -- --ignored --nocapture --test-threads=2

# How many times a node dies.
ROUNDS ?= 50

outages: build test-packages ## Let any of three nodes die for good while 20 jobs serve and two move (needs root, half an hour; ROUNDS=N)
	MIGD_BINARY=$(MIGD) ROUNDS=$(ROUNDS) $(CARGO) test --package tests --test outages -- --ignored --nocapture

# How long each target is fuzzed, in seconds, and which.
FUZZ_SECONDS ?= 300
FUZZ_TARGETS ?=
FUZZ_PACKAGES := g++

fuzz: ## Feed packets, options, fragments, images and frames to a fuzzer, 5 minutes each (FUZZ_SECONDS=N, FUZZ_TARGETS=...)
	@.ci/packages $(FUZZ_PACKAGES)
	FUZZ_SECONDS=$(FUZZ_SECONDS) FUZZ_WORK=$(TARGET_DIR)/fuzz .ci/fuzz $(FUZZ_TARGETS)

# Each test makes a lab of its own; two at a time are as many as a small machine carries without the load of one
# disturbing the other's timing. Without the (empty) documentation tests, so that the last line counts tests.
system: build test-packages ## Whole-system tests in labs (needs root)
	MIGD_BINARY=$(MIGD) $(CARGO) test --package tests --tests -- --test-threads=2

# Where the disk of the virtual machines is kept, and which cases run.
MACHINES ?= $(HOME)/.cache/migd/machines
CASES ?=
MACHINE_PACKAGES := qemu-system-x86 mmdebstrap e2fsprogs openssh-client postgresql-client python3 iproute2

machines: deb ## Move servers between virtual machines: kernels, processors, firewalls, reboots (needs root, an hour; CASES="alike update")
	@.ci/packages $(MACHINE_PACKAGES)
	[ -e $(MACHINES)/disk.img ] || tests/machines/image $(MACHINES) redis-server haproxy nginx-light postgresql python3 nftables \
		kernel@trixie-backports kernel@bookworm
	tests/machines/run $(MACHINES) $(PACKAGE_DIR)/migd_$(PACKAGE_VERSION)_amd64.deb $(CASES)

demo-packages:
	@.ci/packages $(DEMO_PACKAGES)

bench-packages:
	@.ci/packages $(BENCH_PACKAGES)

test-packages:
	@.ci/packages $(TEST_PACKAGES)
