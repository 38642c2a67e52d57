# `make help` lists the main targets, and `make help-all` also those in .ci/make. CI runs `make test`.

export CARGO ?= cargo
TARGET_DIR := $(abspath $(or $(CARGO_TARGET_DIR),target))
# The optimized binary, and the one that the demo and the tests share.
MIGD := $(TARGET_DIR)/release/migd
QUICK := $(TARGET_DIR)/debug/migd
PREFIX ?= /usr/local
# Huge pages save the compiler most of its page faults.
COMPILER_MEMORY := MALLOC_CONF=thp:always,metadata_thp:always
# With one codegen unit, the compiler's threads take turns, and one arena lets them reuse each other's memory.
RELEASE_MEMORY := $(COMPILER_MEMORY),narenas:1
# `make demo DATASET_MB=1024` migrates a redis that holds a gigabyte.
DATASET_MB ?= 0

# Tools that the set-up installs.
export TOOLS ?= $(TARGET_DIR)/tools
export PATH := $(TOOLS)/first:$(PATH):$(TOOLS)/bin
# With `--workspace`, dependencies always get the same features and are built once.
TEST := .ci/cargo test --workspace
RUN := .ci/tests

# Debian packages. Their services are not started.
DEMO_PACKAGES := redis-server
BENCH_PACKAGES := redis-server redis-tools nginx-light wrk iperf3 passt fonts-dejavu-core librsvg2-bin
# Programs that the tests migrate, and their clients.
TEST_PACKAGES := redis-server redis-tools memcached nginx-light iperf3 curl wrk dnsmasq-base postgresql postfix gunicorn \
	python3 python3-lmdb golang-go default-jdk-headless iputils-ping tcpdump bubblewrap procps passt busybox-static
# The tests' infrastructure: store, firewalls, BGP, clock jumps, a debugger, certificates.
TEST_PACKAGES += etcd-server iptables nftables bird2 libfaketime gdb openssl iproute2 jq prometheus
# Programs that make archives.
TEST_PACKAGES += acl libarchive-tools xz-utils zstd
# The file systems of the volumes' disks.
TEST_PACKAGES += btrfs-progs xfsprogs
# Containers: the transport of images, a reference unpacker, a registry, and the program for --init.
TEST_PACKAGES += skopeo umoci docker-registry catatonit
export TEST_PACKAGES

all: build

include .ci/make/long.mk .ci/make/parts.mk .ci/make/benchmarks.mk

.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' $(MAKEFILE_LIST))

list-targets = grep -hE '^[a-z-]+:.*\#\# ' $(1) | sed 's/:.*\#\# /\t/' | expand -t 20

help: ## List the main targets
	@$(call list-targets,Makefile .ci/make/benchmarks.mk)

help-all: ## Also list the long test runs, the measurements and the generators
	@$(call list-targets,$(MAKEFILE_LIST))

demo: demo-requirements demo-packages quick ## Migrate a redis between two nodes under load (needs root)
	@echo "This is the development build. The optimized one (make build) pauses for less time."
	$(QUICK) demo --dataset-mb $(DATASET_MB)

kubernetes-demo: demo-requirements quick-kubernetes ## Drain a Kubernetes node under a redis with a connected client (needs root)
	BINARIES=$(dir $(QUICK)) tests/kubernetes/demo

# Selecting the package keeps the features that only migd-kubernetes needs out of its dependencies.
build: ## Build the optimized binary
	$(RELEASE_MEMORY) $(CARGO) build --release -p migd --bin migd

build-kubernetes:
	$(RELEASE_MEMORY) $(CARGO) build --release -p migd-kubernetes

# Selecting a test gives the dependencies the features that they have in the tests, which then reuse this build.
quick: ## Build the development binary for the demo and the tests
	$(COMPILER_MEMORY) .ci/cargo build --workspace --bin migd --test migd

quick-kubernetes:
	$(COMPILER_MEMORY) .ci/cargo build --workspace --bin migd --bin migd-kubernetes --test migd

install: build ## Install migd, its man pages and shell completions under PREFIX (default: /usr/local)
	install -D $(MIGD) $(DESTDIR)$(PREFIX)/bin/migd
	install -t $(DESTDIR)$(PREFIX)/bin packaging/migd-rsh
	packaging/install-help $(MIGD) $(DESTDIR)$(PREFIX)/share site-functions

# `make deb PACKAGE_PROFILE=dev` is for trying out the packaging. `quick` is an alias of `dev`.
PACKAGE_PROFILE ?= release
override PACKAGE_PROFILE := $(PACKAGE_PROFILE:quick=dev)
PACKAGE_VERSION ?= $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
PACKAGE_DIR := $(TARGET_DIR)/package

dist: ## Build the package's binary into target/package
	$(CARGO) build --profile $(PACKAGE_PROFILE) -p migd --bin migd
	install -D $(TARGET_DIR)/$(PACKAGE_PROFILE:dev=debug)/migd $(PACKAGE_DIR)/migd

deb: dist ## Build the Debian package target/package/migd_VERSION_amd64.deb
	packaging/build $(PACKAGE_DIR)/migd $(PACKAGE_VERSION) $(PACKAGE_DIR)

kubernetes-image: dist ## Build the Helm chart's image as the OCI archive target/package/migd-image.tar
	@.ci/packages binutils etcd-server jq openssl
	$(CARGO) build --profile $(PACKAGE_PROFILE) -p migd-kubernetes
	packaging/kubernetes-image $(TARGET_DIR)/$(PACKAGE_PROFILE:dev=debug) localhost/migd:$(PACKAGE_VERSION) $(PACKAGE_DIR)/migd-image.tar

release: ## Build the package, a tar archive, the Kubernetes image and the chart from a clean commit, into target/package
	@changes=$$(git status --porcelain) && [ -z "$$changes" ] || { echo "A release needs a clean commit. Commit or remove what git status shows." >&2; exit 1; }
	@.ci/packages binutils etcd-server jq openssl
	@$(MAKE) --no-print-directory helm build build-kubernetes
	packaging/release $(dir $(MIGD)) $(PACKAGE_VERSION) $(PACKAGE_DIR)

# Property tests get new seeds and more cases only in `make test-all` and `make soak`.
check test unit: export PROPTEST_RNG_SEED ?= 1
check test unit: export PROPTEST_CASES ?= 64

check: test-requirements quick-lint test-packages ## Run the lints and the unit tests
	$(RUN) --lib --profile check

ifndef TESTS
test: test-requirements text-lint ## Add the demo and the system tests, which need root; TESTS='FILE [NAME]' runs only those
	@$(MAKE) --no-print-directory test-packages helm & installing=$$!; \
		$(MAKE) --no-print-directory test-build; status=$$?; wait $$installing && exit $$status
	@if [ -z "$$(.ci/requirements unmet lab)" ]; then $(QUICK) demo --dataset-mb $(DATASET_MB); else echo "The demo is skipped."; fi
	$(TEST) --doc
	$(RUN) --promises
else
test: test-requirements test-packages quick
	$(RUN) $(TESTS) $(if $(SLOW),--profile slow --ignored=all)
endif

test-all: demo-requirements ## Run all other tests at a commit with its optimized binaries, resuming after the parts that have passed (needs root; PARTS='faults releases', COMMIT=HEAD)
	$(if $(filter-out $(ALL_PARTS),$(PARTS)),$(error PARTS must be among: $(ALL_PARTS)))
	@EXCLUSIVE_PARTS='$(EXCLUSIVE_PARTS)' .ci/test-all $(TARGET_DIR)/test-all $(or $(COMMIT),HEAD) $(PARTS)

lint: quick-lint rustdoc ## Check formatting, links, the benchmark page, Clippy, rustdoc and the eBPF objects
	.ci/bpf verify

fmt: ## Format the source
	$(CARGO) fmt --all

bpf: ## Compile the eBPF programs in crates/*/*/bpf into their checked-in objects
	.ci/bpf build

reference: ## Regenerate the command and configuration reference from the source
	UPDATE_REFERENCE=1 $(RUN) reference
	UPDATE_REFERENCE=1 $(TEST) --lib the_chart_has_the_reference_definition
	tests/servers/page

text-lint:
	$(CARGO) fmt --all --check
	@.ci/packages python3
	.ci/links
	.ci/bpf check
	docs/benchmarks/update --check
	tests/servers/page --check

quick-lint: text-lint test-build

test-build:
	$(COMPILER_MEMORY) .ci/lint

rustdoc:
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --workspace --no-deps --document-private-items

helm:
	@command -v helm >/dev/null || { command -v micromamba >/dev/null && mkdir -p $(TOOLS)/bin && \
		micromamba create --quiet --yes --channel conda-forge --prefix $(TOOLS)/helm kubernetes-helm && \
		ln -sf ../helm/bin/helm $(TOOLS)/bin/; } || true

demo-requirements:
	@.ci/requirements demo

test-requirements:
	@.ci/requirements test
	@WILL_INSTALL=1 $(RUN) --announce

demo-packages:
	@.ci/packages $(DEMO_PACKAGES)

bench-packages:
	@.ci/packages $(BENCH_PACKAGES)

# Nothing is installed on a machine that can't run labs. The tests start Debian's Python, which has their modules, even
# if a version manager's wrapper precedes it.
test-packages:
	@[ -n "$$(WILL_INSTALL=1 .ci/requirements unmet lab)" ] || .ci/packages $(TEST_PACKAGES)
	@mkdir -p $(TOOLS)/first && ln -sf /usr/bin/python3 $(TOOLS)/first/
