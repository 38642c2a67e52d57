# The parts of `make test-all`. They cover every case, with fewer repetitions than the targets in long.mk.

ALL_PARTS := dependencies faults states programs servers repetitions databases outages system etcd-versions net-threads simulations \
	faults-kernel servers-kernel tcp-engines histories random-operator balancing mpi containers kubernetes releases rustdoc libraries machines
PARTS ?= $(ALL_PARTS)
# These need the CPUs to themselves.
EXCLUSIVE_PARTS := states balancing mpi system kubernetes machines

# The slow tests that have a part of their own. `system` runs all others, so a new one needs no entry.
FILTER_faults := binary(faults)
FILTER_states := binary(process_states)
FILTER_programs := binary(programs)
FILTER_servers := binary(stock_servers)
FILTER_faults-kernel := $(FILTER_faults)
FILTER_servers-kernel := $(FILTER_servers)
FILTER_tcp-engines := binary(tcp_engines)
FILTER_net-threads := (package(netplane) & test(/threads$$/)) | binary(net_threads)
FILTER_databases := binary(databases)
FILTER_outages := binary(outages)
FILTER_etcd-versions := binary(replicas) & test(_etcd_)
FILTER_balancing := binary(balancing)
FILTER_simulations := binary(file_operations)
FILTER_random-operator := binary(random_operator)
FILTER_mpi := binary(mpi)
FILTER_containers := binary(container_servers)
FILTER_kubernetes := binary(kubernetes)
FILTER_releases := binary(releases)
FILTER_system := all() $(foreach part,$(ALL_PARTS),$(if $(FILTER_$(part)),- ($(FILTER_$(part)))))

# Runs the slow tests of the current part, without the variables that would select only some of their cases.
SLOW_TESTS = env -u FAULTS -u STATES -u STATES_STEP -u EXAMPLES FULL_LENGTH=1 \
	$(NEXTEST) --profile slow --run-ignored only -E '$(FILTER_$(@:part-%=%))'
# `COMMAND || $(call skip,REASON)` ends a part as skipped.
skip = { echo "$(1)" | tee $$SKIP_FILE; exit 1; }
need-packages = .ci/packages $(1) || $(call skip,can't install $(1))

$(addprefix part-,$(filter-out dependencies histories rustdoc libraries machines,$(ALL_PARTS))): nextest test-packages

nextest:
	@.ci/tool cargo-nextest $(TOOLS)

part-dependencies:
	@.ci/tool cargo-deny $(TOOLS) || $(call skip,can't install cargo-deny)
	$(CARGO) fetch --locked
	$(CARGO) deny --offline check licenses sources bans

part-faults-kernel part-servers-kernel: export MIGD_TEST_TCP = kernel

part-faults part-faults-kernel:
	$(SLOW_TESTS) --test-threads 6

part-states:
	$(SLOW_TESTS)

part-programs:
	ROUND_TRIPS=$(or $(ROUND_TRIPS),5) $(NEXTEST) --profile slow --run-ignored all -E '$(FILTER_programs)'

part-servers part-servers-kernel:
	@$(call need-packages,$(SERVER_PACKAGES))
	$(SLOW_TESTS)

# The test files that call `tests::repetitions`, at full length.
REPEATING = $(sort $(shell grep -rl -w repetitions tests/tests | cut -d / -f 3 | cut -d . -f 1))

part-repetitions:
	FULL_LENGTH=1 MIGD_CHURN_SEEDS=4 $(NEXTEST) --profile slow -E 'binary(memory) & test(randomly_changing)' \
		$(foreach file,$(REPEATING),-E 'binary_id(tests::$(file))')

part-databases:
	MIGRATIONS=$(or $(DATABASE_MIGRATIONS),2) $(SLOW_TESTS)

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
		$(NEXTEST) --profile slow --run-ignored all -E '(package(netplane) & kind(test)) | binary(net_threads)'

part-tcp-engines:
	MIGRATIONS=$(or $(ENGINE_MIGRATIONS),100) $(SLOW_TESTS)

# The property tests and the file operations get new seeds.
part-simulations:
	SIMULATOR_WORLDS=$(or $(SOAK_WORLDS),450) SIMULATED_MOVES=$(or $(SOAK_MOVES),36000) CUTS=$(or $(SOAK_CUTS),4500) \
		FULL_LENGTH=1 SIM_SEEDS=$(or $(SEEDS),18) PROPTEST_CASES=$(or $(SOAK_CASES),512) \
		FILES_SEED=$(SOAK_FILES_SEED) FILES_SECONDS=$(or $(SOAK_FILES_SECONDS),20) $(NEXTEST) --profile slow --run-ignored all \
		-E 'package(/^(netstack|handoff|codec)$$/) | (kind(lib) - package(daemon))' \
		-E 'binary(/^(simulation|file_operations)$$/) | (package(volumes) & test(random_operations))'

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

part-kubernetes: quick-kubernetes
	@tests/kubernetes/cluster tools || $(call skip,can't install Kubernetes: see tests/kubernetes/tools)
	$(SLOW_TESTS) --test-threads 1

part-releases:
	@for commit in $(MISSING_RELEASES); do git cat-file -e $$commit || $(call skip,the history lacks commit $$commit); done
	$(MAKE) $(RELEASES)
	$(WITH_RELEASES) $(SLOW_TESTS)

part-rustdoc: rustdoc

part-libraries: libraries

part-machines:
	@[ -e $(MACHINES)/disk.img ] || $(call skip,no VM image: run 'make machines' once)
	$(MAKE) machines
