# `make help` lists the main targets, and `make help-all` also those in .ci/make. CI runs `make test`.

CARGO ?= cargo
TARGET_DIR := $(abspath $(or $(CARGO_TARGET_DIR),target))
# The optimized binary, and the one that the demo and the tests share.
MIGD := $(TARGET_DIR)/release/migd
QUICK := $(TARGET_DIR)/debug/migd
PREFIX ?= /usr/local
# Huge pages save the compiler most of its page faults.
COMPILER_MEMORY := MALLOC_CONF=thp:always,metadata_thp:always
# `make demo DATASET_MB=1024` migrates a redis that holds a gigabyte.
DATASET_MB ?= 0

# Tools that the set-up installs.
TOOLS := $(TARGET_DIR)/tools
export PATH := $(PATH):$(TOOLS)/bin
HAS_NEXTEST := $(shell PATH="$(PATH)" $(CARGO) nextest --version 2>/dev/null)
# With `--workspace`, dependencies always get the same features and are built once.
TEST := $(CARGO) test --workspace
NEXTEST := $(CARGO) nextest run --workspace

# Debian packages. Their services are not started.
DEMO_PACKAGES := redis-server
BENCH_PACKAGES := redis-server redis-tools nginx-light wrk iperf3 passt fonts-dejavu-core librsvg2-bin
# Programs that the tests migrate, and their clients.
TEST_PACKAGES := redis-server redis-tools memcached nginx-light iperf3 curl wrk dnsmasq-base postgresql postfix gunicorn \
	python3 python3-lmdb golang-go default-jdk-headless iputils-ping tcpdump bubblewrap procps passt busybox-static
# The tests' infrastructure: store, firewalls, BGP, clock jumps, a debugger, certificates.
TEST_PACKAGES += etcd-server iptables nftables bird2 libfaketime gdb openssl iproute2 jq prometheus
# Containers: the transport of images, a reference unpacker, a registry, and the program for --init.
TEST_PACKAGES += skopeo umoci docker-registry catatonit

all: build

include .ci/make/long.mk .ci/make/parts.mk .ci/make/benchmarks.mk

.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' $(MAKEFILE_LIST))

list-targets = grep -hE '^[a-z-]+:.*\#\# ' $(1) | sed 's/:.*\#\# /\t/' | expand -t 20

help: ## List the main targets
	@$(call list-targets,Makefile .ci/make/benchmarks.mk)

help-all: ## Also list the long test runs, the measurements and the generators
	@$(call list-targets,$(MAKEFILE_LIST))

demo: quick demo-packages ## Migrate a redis between two nodes under load (needs root)
	@echo "This is the development build. The optimized one (make build) pauses for less time."
	$(QUICK) demo --dataset-mb $(DATASET_MB)

kubernetes-demo: quick-kubernetes ## Drain a Kubernetes node under a redis with a connected client (needs root)
	BINARIES=$(dir $(QUICK)) tests/kubernetes/demo

# Selecting the package keeps the features that only migd-kubernetes needs out of its dependencies.
build: ## Build the optimized binary
	$(COMPILER_MEMORY) $(CARGO) build --release -p migd --bin migd

# Selecting a test gives the dependencies the features that they have in the tests, which then reuse this build.
quick: ## Build the development binary for the demo and the tests
	$(COMPILER_MEMORY) $(CARGO) build --workspace --bin migd --test reference

quick-kubernetes:
	$(COMPILER_MEMORY) $(CARGO) build --workspace --bin migd --bin migd-kubernetes --test reference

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

# Property tests get new seeds and more cases only in `make test-all` and `make soak`.
check test unit: export PROPTEST_RNG_SEED ?= 1
check test unit: export PROPTEST_CASES ?= 64

check: quick-lint test-packages ## Run the lints and the unit tests (needs root)
	$(if $(HAS_NEXTEST),$(NEXTEST) --lib --profile check,$(TEST) --lib)

ifndef TESTS
test: quick-lint test-packages helm demo ## Add the demo and the system tests (needs root); TESTS='FILE [NAME]' runs only those
	$(COMPILER_MEMORY) $(TEST) --no-run
	$(if $(HAS_NEXTEST),$(TEST) --doc && $(NEXTEST),$(TEST) --no-fail-fast -- --test-threads=2)
else
test: quick test-packages
	$(if $(HAS_NEXTEST),$(NEXTEST) --test $(TESTS) $(if $(SLOW),--profile slow --run-ignored all),\
		$(TEST) --test $(TESTS) -- --test-threads=2 $(if $(SLOW),--include-ignored --skip bench_ --skip generate_))
endif

test-all: ## Run all other tests, resuming after the parts that have passed (needs root; PARTS='faults releases')
	$(if $(filter-out $(ALL_PARTS),$(PARTS)),$(error PARTS must be among: $(ALL_PARTS)))
	@EXCLUSIVE_PARTS='$(EXCLUSIVE_PARTS)' .ci/test-all $(TARGET_DIR)/test-all $(PARTS)

lint: quick-lint rustdoc ## Check formatting, links, the benchmark page, Clippy and rustdoc

fmt: ## Format the source
	$(CARGO) fmt --all

reference: ## Regenerate the command and configuration reference from the source
	UPDATE_REFERENCE=1 $(TEST) --test reference
	tests/servers/page

text-lint:
	$(CARGO) fmt --all --check
	@.ci/packages python3
	.ci/links
	docs/benchmarks/update --check
	tests/servers/page --check

quick-lint: text-lint
	$(COMPILER_MEMORY) $(CARGO) clippy --workspace --all-targets -- -D warnings

rustdoc:
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --workspace --no-deps --document-private-items

helm:
	@command -v helm >/dev/null || { command -v micromamba >/dev/null && mkdir -p $(TOOLS)/bin && \
		micromamba create --quiet --yes --channel conda-forge --prefix $(TOOLS)/helm kubernetes-helm && \
		ln -sf ../helm/bin/helm $(TOOLS)/bin/; } || echo "Helm is missing, so the tests don't render the chart"

demo-packages:
	@.ci/packages $(DEMO_PACKAGES)

bench-packages:
	@.ci/packages $(BENCH_PACKAGES)

test-packages:
	@.ci/packages $(TEST_PACKAGES)
