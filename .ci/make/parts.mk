# The parts of `make test-all`. They cover every case, with fewer repetitions than the targets in long.mk.

ALL_PARTS := dependencies optimized faults states programs servers repetitions databases outages system etcd-versions net-threads simulations \
	faults-kernel servers-kernel tcp-engines random-links histories random-operator balancing mpi containers kubernetes releases rustdoc libraries \
	unprivileged old-kernel machines
PARTS ?= $(ALL_PARTS)
# These need the CPUs to themselves.
EXCLUSIVE_PARTS := states random-links balancing mpi system kubernetes optimized old-kernel machines

# The slow tests that have a part of their own. `system` runs all others, so a new one needs no entry.
FILTER_faults := test(/^faults::/)
FILTER_states := test(/^process_states::/)
FILTER_programs := binary(servers) & test(/\bprograms::/)
FILTER_servers := binary(servers) & test(/\bstock_servers::/)
FILTER_faults-kernel := $(FILTER_faults)
FILTER_servers-kernel := $(FILTER_servers)
FILTER_tcp-engines := test(/^tcp_engines::/)
FILTER_random-links := test(/^random_links::/)
FILTER_net-threads := (package(netplane) & test(/threads$$/)) | test(/^net_threads::/)
FILTER_databases := binary(servers) & test(/\bdatabases::/)
FILTER_outages := test(/^outages::/)
FILTER_etcd-versions := test(/^replicas::/) & test(_etcd_)
FILTER_balancing := test(/^balancing::/)
FILTER_simulations := test(/^file_operations::/)
FILTER_random-operator := test(/^random_operator::/)
FILTER_mpi := test(/^mpi::/)
FILTER_containers := binary(servers) & test(/\bcontainer_servers::/)
FILTER_kubernetes := binary(kubernetes)
FILTER_releases := binary(releases)
FILTER_system := all() $(foreach part,$(ALL_PARTS),$(if $(FILTER_$(part)),- ($(FILTER_$(part)))))

# Runs the slow tests of the current part, without the variables that would select only some of their cases.
SLOW_TESTS = env -u FAULTS -u STATES -u STATES_STEP -u EXAMPLES FULL_LENGTH=1 \
	$(RUN) --profile slow --ignored=only -E '$(FILTER_$(@:part-%=%))'
# `COMMAND || $(call skip,REASON)` ends a part as skipped.
skip = { echo "$(1)" | tee $$SKIP_FILE; exit 1; }
AS_NOBODY := setpriv --reuid=nobody --regid=nogroup --clear-groups
need-packages = .ci/packages $(1) || $(call skip,can't install $(1))

$(addprefix part-,$(filter-out dependencies histories rustdoc libraries unprivileged machines,$(ALL_PARTS))): \
	nextest test-packages build

nextest:
	@.ci/tool cargo-nextest $(TOOLS)

part-dependencies:
	@.ci/tool cargo-deny $(TOOLS) || $(call skip,can't install cargo-deny)
	$(CARGO) fetch --locked
	$(CARGO) deny --offline check licenses sources bans

# All system tests that aren't slow. `make test` runs only some of them, and with the development binary.
part-optimized:
	$(RUN) -E 'package(tests)'

part-faults-kernel part-servers-kernel: export MIGD_TEST_TCP = kernel

part-faults part-faults-kernel:
	$(SLOW_TESTS) --threads=6

part-states:
	$(SLOW_TESTS)

part-programs:
	ROUND_TRIPS=$(or $(ROUND_TRIPS),5) $(RUN) --profile slow --ignored=all -E '$(FILTER_programs)'

part-servers part-servers-kernel:
	@$(call need-packages,$(SERVER_PACKAGES))
	@command -v npm >/dev/null || $(call skip,needs Node.js 26 with npm)
	npm install --silent --no-package-lock --prefix tests/servers/jobs/node
	$(SLOW_TESTS)

# The test files that call `tests::repetitions`, at full length.
REPEATING = $(sort $(shell grep -rl -w repetitions tests/tests | cut -d / -f 4 | cut -d . -f 1))

part-repetitions:
	FULL_LENGTH=1 MIGD_CHURN_SEEDS=4 $(RUN) --profile slow \
		-E 'test(/^memory::.*randomly_changing/) $(foreach file,$(REPEATING),| (package(tests) & test(/^$(file)::/)))'

part-databases:
	MIGRATIONS=$(or $(DATABASE_MIGRATIONS),2) $(SLOW_TESTS) --ignored=all

part-outages:
	ROUNDS=$(or $(ROUNDS),3) $(SLOW_TESTS)

part-system:
	@.ci/packages $(WEEK_PACKAGES) php-fpm
	UPGRADES=$(or $(UPGRADES),10) JOBS=$(or $(JOBS),100) $(SLOW_TESTS)

part-etcd-versions:
	@[ -n "$(OTHER_ETCD)" ] || .ci/next-etcd $(TOOLS)/etcd || $(call skip,found no newer etcd: set OTHER_ETCD to its directory)
	OTHER_ETCD=$(abspath $(or $(OTHER_ETCD),$(TOOLS)/etcd)) $(SLOW_TESTS)

part-net-threads:
	NETPLANE_THREADS=4 MIGRATIONS=$(or $(THREAD_MIGRATIONS),30) \
		$(RUN) --profile slow --ignored=all -E '(package(netplane) & kind(test)) | test(/^net_threads::/)'

part-tcp-engines:
	MIGRATIONS=$(or $(ENGINE_MIGRATIONS),100) $(SLOW_TESTS)

part-random-links:
	MIGRATIONS=$(or $(LINK_MIGRATIONS),200) NEXTEST_SUCCESS_OUTPUT=final $(SLOW_TESTS)

# The property tests and the file operations get new seeds. The test of device numbers has no seed, and fails if another
# part mounts a file system at the same moment.
SEEDED := package(/^(netstack|handoff|codec)$$/) | (kind(lib) - package(daemon*) - test(spares_other_roots)) \
	| test(/^(simulation|file_operations)::/) | (package(volumes) & test(random_operations))

part-simulations:
	SIMULATOR_WORLDS=$(or $(SOAK_WORLDS),450) SIMULATED_MOVES=$(or $(SOAK_MOVES),36000) CUTS=$(or $(SOAK_CUTS),4500) \
		FULL_LENGTH=1 SIM_SEEDS=$(or $(SEEDS),18) PROPTEST_CASES=$(or $(SOAK_CASES),512) \
		FILES_SEED=$(SOAK_FILES_SEED) FILES_SECONDS=$(or $(SOAK_FILES_SECONDS),20) $(RUN) --profile slow --ignored=all \
		-E '$(SEEDED)'

part-histories: histories

part-random-operator:
	$(SLOW_TESTS)

part-balancing:
	@[ $$(nproc) -ge 2 ] || $(call skip,needs two CPUs)
	QUIET_SECONDS=$(or $(QUIET_SECONDS),20) $(SLOW_TESTS)

part-mpi:
	@[ $$(nproc) -ge 2 ] || $(call skip,needs two CPUs)
	@$(call need-packages,$(MPI_PACKAGES))
	$(SLOW_TESTS)

part-containers:
	@$(call need-packages,$(CONTAINER_PACKAGES))
	tests/images/build $(IMAGES)
	IMAGES=$(abspath $(IMAGES)) ROUND_TRIPS=$(or $(ROUND_TRIPS),2) $(SLOW_TESTS)

# CLUSTERS=N runs that many tests at once.
part-kubernetes: build-kubernetes
	@tests/kubernetes/cluster tools || $(call skip,can't install Kubernetes: see tests/kubernetes/tools)
	$(MAKE) $(MIGD_FIFTH)-kubernetes
	$(WITH_RELEASES) $(SLOW_TESTS) --threads=$(or $(CLUSTERS),1)

part-releases:
	@for commit in $(MISSING_RELEASES); do git cat-file -e $$commit || $(call skip,the history lacks commit $$commit); done
	$(MAKE) $(RELEASES)
	if [ -z "$$(.ci/requirements unmet earlier-releases)" ]; then $(WITH_RELEASES) $(SLOW_TESTS); else $(MAKE) releases-in-vm; fi

# For a machine on whose kernel the earlier releases start no job. It resumes after the tests that have passed at this commit.
# With CPUs that QEMU 7.2 emulates in parallel, Linux 7.3 panics on a stale breakpoint after it has patched a tracepoint.
releases-in-vm:
	@[ -e $(MACHINES)/disk.img ] || $(call skip,earlier releases need a VM on this kernel: run 'make machines' once)
	@.ci/packages $(OLD_KERNEL_PACKAGES)
	$(WITH_RELEASES) FULL_LENGTH=1 QEMU_THREADS=single KERNEL_IMAGE=$(MACHINES) RESUME_LOG=$(SKIP_FILE:.skipped=.tests) \
		tests/machines/old-kernel $(TARGET_DIR)/releases/vm releases --profile slow --ignored=only
	@grep -q ' and 0 were skipped' $(TARGET_DIR)/releases/vm/log || $(call skip,the kernel of the VM can't run all tests)

part-rustdoc: rustdoc

part-libraries: libraries

# Each test that .config/requirements.toml doesn't list must pass for an ordinary user.
part-unprivileged: test-packages helm
	$(TEST) --no-run --message-format=json-render-diagnostics >$(TARGET_DIR)/built.json
	@$(AS_NOBODY) test -r $(TARGET_DIR)/built.json || $(call skip,user nobody can't read $(TARGET_DIR))
	$(AS_NOBODY) env -u CI -u MIGD_BINARY HOME=/nonexistent $(RUN) --built $(TARGET_DIR)/built.json

# It resumes after the tests that have passed at this commit.
part-old-kernel:
	CI= RESUME_LOG=$(SKIP_FILE:.skipped=.tests) $(MAKE) old-kernel

# It resumes after the cases that have passed at this commit.
part-machines:
	@[ -e $(MACHINES)/disk.img ] || $(call skip,no VM image: run 'make machines' once)
	PASSED_CASES=$(SKIP_FILE:.skipped=.cases) $(MAKE) machines
