# The benchmarks. All but `simulation` need root and an idle machine. docs/benchmarks.md describes them.

.PHONY: bench bench-flood bench-links bench-loss compare criu results scenarios simulation soak-migrations

# Approximate time limit of `make results` and `make compare`, which drop rounds to meet it.
MINUTES ?= 20
# `make scenarios SCENARIOS=redis,jvm-1g` replaces only those rows. All of them take an hour and a half.
SCENARIOS ?= all
SCENARIO_OPTIONS ?= --rounds 9 --baseline-rounds 3
# The same for `make bench-links`.
LINKS ?= links
LINK_OPTIONS ?= --rounds 1
MIGRATIONS ?= 10000
# BASELINE=PATH makes `bench-links`, `compare` and `scenarios` measure another migd binary too. The manual doesn't show its figures.
WITH_BASELINE = $(if $(BASELINE),--with-release $(BASELINE))

# The benchmarks compare with the CRIU that `make criu` builds, or else with the one on the PATH.
CRIU := $(TARGET_DIR)/criu/criu
export MIGD_CRIU := $(or $(MIGD_CRIU),$(wildcard $(CRIU)))
ifeq ($(MIGD_CRIU),)
unexport MIGD_CRIU
endif

# Runs the command that follows, and puts its results into the data set and the manual.
RECORD = docs/benchmarks/update $(if $(RESUME),--resume) --output $(TARGET_DIR)/$@ --record $(@:bench-links=scenarios) --

# The rows of the benchmark page. Each is a step of its own, so that an interruption loses little.
PUBLISHED_SCENARIOS := write-random rewrite-random rewrite-random-1g post-copy redis jvm-1g postgresql mariadb
PUBLISHED_LINKS := memory-data-center memory-continent memory-lossy volume-continent redis-distant slow-downloads slow-uploads
PUBLISHED_COMPARISON := --rounds 7 --stacks migd,migd-kernel,pasta,bridge,migd-moved,home-routed \
	--tests bulk-send,bulk-receive,rr,redis-benchmark,connect,redis-connect
STEP = $(MAKE) --no-print-directory PUBLISH=1 RESUME=1

figures: ## Record all figures of the benchmark page and the README at a clean commit, resuming after those that it has (needs root, hours)
	$(STEP) results bench-active bench-active-kernel
	$(STEP) compare COMPARE_OPTIONS='$(PUBLISHED_COMPARISON)'
	for name in $(PUBLISHED_SCENARIOS); do $(STEP) scenarios SCENARIOS=$$name SCENARIO_OPTIONS='--rounds 5 --without-criu' || exit; done
	for name in $(PUBLISHED_LINKS); do $(STEP) bench-links LINKS=$$name LINK_OPTIONS='--rounds 3' || exit; done
	$(STEP) bench-volumes bench-standby bench-kubernetes bench-nodes simulation soak-migrations

bench: build bench-packages ## Measure throughput, latency and connections against the kernel's TCP (needs root)
	$(MIGD) bench throughput
	$(MIGD) bench rr

active-points = $(foreach point,$(1),--point $(point),active=1 --point $(point),active=100)
MANY_CONNECTIONS := 1,0,10000
MANY_TASKS := 1,0,1,threads=2000 1,0,1,processes=50

bench-active: build
	$(if $(PUBLISH),$(RECORD)) $(MIGD) bench downtime --without-criu --rounds 5 $(call active-points,$(MANY_CONNECTIONS) $(MANY_TASKS))

bench-active-kernel: build
	$(if $(PUBLISH),$(RECORD)) $(MIGD) bench downtime --without-criu --rounds 5 --tcp kernel $(call active-points,$(MANY_CONNECTIONS))

bench-nodes: build test-packages
	MIGD_BINARY=$(MIGD) $(if $(PUBLISH),$(RECORD)) $(LIVE) many_nodes --ignored=only bench_

bench-flood: build
	$(MIGD) bench flood

bench-links: build bench-packages ## Measure migrations between distant nodes and with slow clients (needs root; PUBLISH=1 updates the benchmark page)
	@.ci/packages iproute2
	$(if $(PUBLISH),$(RECORD)) $(MIGD) bench downtime --scenario $(LINKS) $(WITH_BASELINE) $(LINK_OPTIONS)

bench-loss: build
	$(MIGD) bench loss

# With PUBLISH=1, the results replace those in the manual. COMPARE_OPTIONS can select stacks and tests.
compare: build bench-packages
	$(if $(PUBLISH),$(RECORD)) $(MIGD) bench compare --precision 5 --minutes $(MINUTES) $(WITH_BASELINE) $(COMPARE_OPTIONS)

# Debian 12's binary fails on recent kernels.
criu:
	.ci/criu $(CRIU)

results: build bench-packages ## Measure migrations against CRIU, and update the benchmark page and the README (needs root; MINUTES=N)
	@[ -n "$$MIGD_CRIU" ] || [ -x $(CRIU) ] || .ci/criu $(CRIU) || echo "cannot build CRIU: trying the one on the PATH"
	[ ! -x $(CRIU) ] || export MIGD_CRIU=$${MIGD_CRIU:-$(CRIU)}; $(RECORD) $(MIGD) bench results --minutes $(MINUTES)

scenarios: build test-packages
	@.ci/packages mariadb-server sysbench
	$(RECORD) $(MIGD) bench downtime --scenario $(SCENARIOS) $(WITH_BASELINE) $(SCENARIO_OPTIONS)

soak-migrations: build demo-packages
	$(RECORD) $(MIGD) bench soak --alternate-engines --migrations $(MIGRATIONS)

simulation: build
	$(RECORD) $(MIGD) bench simulation
