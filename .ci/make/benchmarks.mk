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
RECORD = docs/benchmarks/update --output $(TARGET_DIR)/$@ --record $(@:bench-links=scenarios) --

bench: build bench-packages ## Measure throughput, latency and connections against the kernel's TCP (needs root)
	$(MIGD) bench throughput
	$(MIGD) bench rr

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
	$(RECORD) $(MIGD) bench soak --migrations $(MIGRATIONS)

simulation: build
	$(RECORD) $(MIGD) bench simulation
