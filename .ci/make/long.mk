# Targets for one subject each: its tests at full length, its measurements, or its generated files. They print their
# progress and have no timeout.

LIVE := $(RUN) --live

MPI_PACKAGES := gcc mpich libmpich-dev openmpi-bin libopenmpi-dev
SERVER_PACKAGES := python3-sqlalchemy liblucene8-java dovecot-imapd jupyter-server python3-ipykernel \
	minetest-server apache2 php-fpm mariadb-server rabbitmq-server python3-requests python3-websocket python3-pymysql python3-celery \
	samba smbclient trafficserver python3-psycopg2 jq patroni python3-etcd
WEEK_PACKAGES := python3-psycopg2 python3-redis logrotate

unit: nextest test-packages ## Run the tests of all crates, without the system tests (needs root)
	$(TEST) --doc
	$(RUN) -E 'not package(tests)'

system: nextest test-packages ## Run the system tests, and unless SHORT=1 all process states and databases (needs root)
	$(RUN) -E 'package(tests)'
	$(if $(filter 1,$(SHORT)),,$(RUN) --profile slow --ignored=only -E '$(FILTER_states) | $(FILTER_databases)')

differential: ## Send the same packets to Linux's TCP and to netstack, and compare the responses (needs root)
	.ci/cargo build --workspace --example netplane
	$(LIVE) differential

compliance: ## List each RFC requirement with the code that meets it and its test
	$(LIVE) compliance --threads=1

libraries: ## Package netstack, handoff and cluster-addr, and build each from its archive
	$(CARGO) package --allow-dirty --package netstack --package handoff --package cluster-addr

# SOAK_WORLDS counts simulated networks, SOAK_MOVES simulated migrations, SOAK_CUTS the points at which a packet trace is
# frozen and thawed, and SOAK_CASES the cases per property. Each test of random file operations runs for SOAK_FILES_SECONDS.
SOAK_FILES_SEED ?= $(shell date +%s)
SOAK_FILES = FILES_SEED=$(SOAK_FILES_SEED) FILES_SECONDS=$(or $(SOAK_FILES_SECONDS),300)

soak: quick test-packages ## Run the simulations and property tests at length, with new seeds (needs root)
	SIMULATOR_WORLDS=$(or $(SOAK_WORLDS),30000) $(CARGO) test --release --package netstack --test netstack -- --nocapture simulator::
	SIMULATED_MOVES=$(or $(SOAK_MOVES),1000000) $(CARGO) test --release --package handoff --test handoff -- simulation::
	$(MAKE) histories
	CUTS=$(or $(SOAK_CUTS),100000) $(CARGO) test --release --package netstack --test netstack -- --nocapture cuts::
	PROPTEST_CASES=$(or $(SOAK_CASES),20000) $(CARGO) test --workspace --exclude tests
	$(LIVE) whole --ignored=only post_copy
	$(SOAK_FILES) $(LIVE) transfer random_operations
	$(SOAK_FILES) $(LIVE) file_operations --ignored=all

histories: ## Simulate a million histories of commands and failures on three nodes, and a million with a volume's copies (HISTORIES=N; HISTORY=SEED prints one)
	HISTORIES=$(or $(HISTORIES),1000000) $(CARGO) test --release --package lifecycle --test lifecycle -- --nocapture simulation::

random-operator: quick test-packages ## Issue random commands in a lab while nodes, disks and the store fail, for 100 rounds on each store (needs root; ROUNDS=N, SEED=N)
	ROUNDS=$(or $(ROUNDS),100) SEED=$(or $(SEED),$$(date +%s)) $(LIVE) random_operator --ignored=only --threads=1

soak-addresses: ## Simulate 200 nodes that allocate addresses under crashes and partitions (SEEDS=N, FIRST=N)
	SIM_SEEDS=$(or $(SEEDS),1000) SIM_FIRST=$(or $(FIRST),1) SIM_NODES=200 SIM_TAKES=60000 \
		$(CARGO) test --release --package cluster-addr --test cluster-addr -- --nocapture no_address_is_given_out_twice

net-threads: build test-packages ## Test the socket calls, floods and migrations with four net threads, and measure their scaling (needs root, 20 minutes; THREAD_MIGRATIONS=N)
	.ci/cargo build --workspace --example netplane
	NETPLANE_THREADS=4 $(LIVE) netplane --ignored=all --threads=1
	$(MIGD) bench flood --net-threads 4
	MIGD_BINARY=$(MIGD) MIGRATIONS=$(or $(THREAD_MIGRATIONS),1000) $(LIVE) net_threads --ignored=all --threads=1

tcp-engines: build test-packages ## Migrate 1,000 times under bulk transfers, churn and packet loss, switching TCP engines at random (needs root; ENGINE_MIGRATIONS=N, SEED=N)
	MIGD_BINARY=$(MIGD) MIGRATIONS=$(or $(ENGINE_MIGRATIONS),1000) SEED=$(or $(SEED),$$(date +%s)) $(LIVE) tcp_engines --ignored=only through_random_switches

# FAULT_SECONDS is the duration of each SIGSTOP or partition. FAULT_TESTS selects tests by name: survives_every_fault,
# cancel, throttling, post_copy, or a step such as freeze.
faults: quick test-packages ## Inject kill -9, SIGSTOP, partitions and cancels at each step of a migration (needs root, 20 minutes; FAULT_TESTS=NAME)
	FAULT_SECONDS=$(or $(FAULT_SECONDS),20) $(LIVE) faults --ignored=only --threads=4 $(FAULT_TESTS)

# DATABASE_MIGRATIONS is how often each database migrates by `move`, and again by `drain`.
databases: quick test-packages ## Migrate PostgreSQL, redis, SQLite and LMDB 40 times each between separate and between cloned disks, and check every write (needs root)
	MIGRATIONS=$(or $(DATABASE_MIGRATIONS),20) $(LIVE) databases --ignored=all --threads=2

mpi: quick ## Run the guide "MPI programs": move and balance the ranks of MPICH and Open MPI (needs root and two CPUs)
	@.ci/packages $(MPI_PACKAGES)
	$(LIVE) mpi --ignored=only --threads=1

upgrades: quick test-packages ## Upgrade a Python, a Go and an nginx server 200 times each under wrk (needs root, ten minutes; UPGRADES=N)
	$(LIVE) upgrade --ignored=only --threads=1

monitoring: quick test-packages ## Let Prometheus scrape a lab during migrations, and run the dashboard's queries (needs root, two minutes)
	$(LIVE) monitoring --ignored=all --threads=2

examples: quick test-packages ## Run the examples of the help and the manual in labs (needs root, five minutes; EXAMPLES=TEXT selects by source)
	EXAMPLES='$(EXAMPLES)' $(LIVE) command_line --ignored=only

week: quick test-packages ## Run the guide "Running services" under load: crashes, power cuts, drains and an upgrade (needs root)
	@.ci/packages $(WEEK_PACKAGES)
	$(LIVE) operator_week --ignored=only

outages: quick test-packages ## Kill one of three nodes permanently while 20 jobs serve and two migrate (needs root, half an hour; ROUNDS=N)
	ROUNDS=$(or $(ROUNDS),50) $(LIVE) outages --ignored=only

replicas: quick test-packages ## Test failing members of the store (needs root, 3 minutes); with OTHER_ETCD=DIR of the next version, also both together
	$(LIVE) replicas --ignored=only --threads=2 $(if $(OTHER_ETCD),,--skip _etcd_)

cloud: quick test-packages ## Drain, reboot and cut off the nodes of an imitated cloud under load (needs root)
	$(LIVE) cloud --ignored=all --threads=2

# The binaries of releases 0.2.0 to 0.5.0. By default they are built from their commits. Only the last one shares a cluster
# with this release; the others write the data that it must open.
BUILT_RELEASE := $(TARGET_DIR)/releases/%/migd
MIGD_SECOND ?= $(TARGET_DIR)/releases/b9b7d21/migd
MIGD_THIRD ?= $(TARGET_DIR)/releases/3acf429/migd
MIGD_FOURTH ?= $(TARGET_DIR)/releases/dcb752f/migd
MIGD_FIFTH ?= $(TARGET_DIR)/releases/8c5aba45/migd
RELEASES := $(MIGD_SECOND) $(MIGD_THIRD) $(MIGD_FOURTH) $(MIGD_FIFTH)
MISSING_RELEASES := $(patsubst $(BUILT_RELEASE),%,$(filter $(BUILT_RELEASE),$(filter-out $(wildcard $(RELEASES)),$(RELEASES))))
WITH_RELEASES := $(foreach name,MIGD_SECOND MIGD_THIRD MIGD_FOURTH MIGD_FIFTH,$(name)=$(abspath $($(name))))

$(BUILT_RELEASE):
	$(COMPILER_MEMORY) .ci/earlier-release $* $(TARGET_DIR)/releases

$(BUILT_RELEASE)-kubernetes:
	$(COMPILER_MEMORY) .ci/earlier-release $* $(TARGET_DIR)/releases kubernetes

releases: quick test-packages $(RELEASES) ## Upgrade clusters of the earlier releases under running jobs (needs root; builds each once)
	$(WITH_RELEASES) $(LIVE) releases --ignored=only --threads=2

rolling-upgrades: quick test-packages $(MIGD_FIFTH) ## Upgrade a cluster of the previous release under load, 20 times (needs root; ROUNDS=N)
	$(WITH_RELEASES) ROUNDS=$(or $(ROUNDS),20) $(LIVE) releases rolling:: --ignored=only

# Seconds per fuzz target, and the targets (default: all).
FUZZ_SECONDS ?= 300
FUZZ_TARGETS ?=
FUZZ_PACKAGES := g++

fuzz: ## Fuzz packets, options, fragments, images, frames and DNS messages, 5 minutes each (FUZZ_SECONDS=N, FUZZ_TARGETS=...)
	@.ci/packages $(FUZZ_PACKAGES)
	FUZZ_SECONDS=$(FUZZ_SECONDS) FUZZ_WORK=$(TARGET_DIR)/fuzz .ci/fuzz $(FUZZ_TARGETS)

# The directory of the container images that the tests build, the tools that build them, and the tests by name.
IMAGES ?= $(TARGET_DIR)/images
IMAGE_PACKAGES := mmdebstrap umoci attr libcap2-bin
CONTAINER_PACKAGES := $(IMAGE_PACKAGES) skopeo docker-registry podman runc e2fsprogs gcc libc6-dev
CONTAINER_TESTS ?=

containers: build test-packages ## Migrate five servers from container images, compare with umoci and podman, and measure (needs root, 20 minutes; ROUND_TRIPS=N, CONTAINER_TESTS=figures)
	@.ci/packages $(CONTAINER_PACKAGES)
	tests/images/build $(IMAGES) redis nginx postgresql jvm static $(if $(filter figures%,$(or $(CONTAINER_TESTS),figures)),large)
	MIGD_BINARY=$(MIGD) IMAGES=$(abspath $(IMAGES)) $(LIVE) container_servers --ignored=only --threads=1 $(CONTAINER_TESTS)

# The directory of the VM image, and the cases to run (default: all).
MACHINES ?= $(HOME)/.cache/migd/machines
CASES ?=
MACHINE_PACKAGES := qemu-system-x86 qemu-utils mmdebstrap e2fsprogs openssh-client postgresql-client python3 iproute2 etcd-server liblucene8-java busybox-static libfaketime

machines: deb $(if $(filter kubernetes,$(or $(CASES),kubernetes)),kubernetes-image) ## Test the package on VMs: kernels, CPUs, firewalls, reboots (needs root, takes hours, run it alone; CASES="alike update")
	@.ci/packages $(MACHINE_PACKAGES) $(IMAGE_PACKAGES)
	[ -e $(MACHINES)/disk.img ] || tests/machines/image $(MACHINES) redis-server haproxy nginx-light postgresql python3 nftables \
		systemd-resolved libnss-resolve apparmor gunicorn python3-sqlalchemy default-jre-headless dovecot-imapd \
		kernel@trixie-backports kernel@bookworm
	[ -e $(MACHINES)/bookworm/disk.img ] || SUITE=bookworm tests/machines/image $(MACHINES)/bookworm redis-server python3
	IMAGES=$(IMAGES) BINARIES=$(TARGET_DIR)/$(PACKAGE_PROFILE:dev=debug) \
		tests/machines/run $(MACHINES) $(PACKAGE_DIR)/migd_$(PACKAGE_VERSION)_amd64.deb $(CASES)

# The directory of Debian 12's kernel and of the disk that it boots.
OLD_KERNEL ?= $(TARGET_DIR)/old-kernel
OLD_KERNEL_PACKAGES := qemu-system-x86 e2fsprogs kmod cpio rsync

old-kernel: test-packages ## Run the tests of `make test` in a VM with Linux 6.1 and huge pages (needs root, takes hours; TESTS='FILE [NAME]')
	@.ci/packages $(OLD_KERNEL_PACKAGES)
	tests/machines/old-kernel $(OLD_KERNEL) $(or $(TESTS),--promises --profile slow)

stack: build test-packages ## Drain nginx, an application and PostgreSQL, configured by job names, from node to node under load (needs root)
	MIGD_BINARY=$(MIGD) $(LIVE) names --ignored=only --threads=1

balancing: build test-packages ## Measure the balancer on nodes with CPUs of their own (needs root, an idle machine and 10 minutes; BALANCING="too_many memory batch")
	MIGD_BINARY=$(MIGD) $(LIVE) balancing --ignored=only --threads=1 $(BALANCING)

many-jobs: build ## Time `migd ps` and the completion of job names with 1,000 jobs on three nodes (needs root and 4 GB; JOBS=N)
	MIGD_BINARY=$(MIGD) JOBS=$(JOBS) $(LIVE) lifecycle --ignored=only

many-nodes: build test-packages ## Measure idle daemons in labs of 10 and 100 nodes with ten jobs each, and fail nodes of a large lab (needs root, 12 GB and 20 minutes; NODES=N)
	MIGD_BINARY=$(MIGD) $(LIVE) many_nodes --ignored=only --threads=1

monitoring-cost: build test-packages ## Measure how much measuring and `migd stats` slow down a job (needs root, two minutes; ROUNDS=N)
	MIGD_BINARY=$(MIGD) ROUNDS=$(or $(ROUNDS),50) $(LIVE) load --ignored=only cost::

measure-allocation: test-packages ## Measure address allocation, from a leased block and with a new lease in etcd
	$(CARGO) test --release --package cluster-addr --lib -- --nocapture every_address_of_a_block_is_allocated
	$(CARGO) test --release --package cluster-addr --test cluster-addr -- --ignored --nocapture bench_

bench-writes: build test-packages $(MIGD_FIFTH) ## Compare sequential writes and pgbench in a managed volume with release 0.5 (needs root; ROUNDS=N)
	MIGD_BINARY=$(MIGD) $(WITH_RELEASES) $(LIVE) releases bench_writes --ignored=only

bench-files: build test-packages ## Measure the record of a job's files, and migrate up to a million (needs root; SOURCE=a tar archive for make, ROUNDS=N)
	MIGD_BINARY=$(MIGD) $(LIVE) many_files bench_written $(if $(SOURCE),bench_tracking) --ignored=only

bench-volumes: build ## Migrate a volume of 2 GB in 100,000 files, against rsync (needs root, five minutes; ROUNDS=N)
	@.ci/packages rsync python3 e2fsprogs
	MIGD_BINARY=$(MIGD) $(if $(PUBLISH),$(RECORD)) $(LIVE) volume_speed --ignored=only

bench-standby: build test-packages ## Measure standby copies of 10 GB in 100,000 files, and of PostgreSQL under pgbench (needs root, 15 minutes; FILES=N)
	MIGD_BINARY=$(MIGD) $(if $(PUBLISH),$(RECORD)) $(LIVE) standby --ignored=only --threads=1 bench_

bench-kubernetes: build build-kubernetes ## Measure pod starts, client stall, memory and a drain of 30 pods (needs root)
	MIGD_BINARY=$(MIGD) $(if $(PUBLISH),$(RECORD)) $(LIVE) kubernetes --ignored=only bench_

bench-memory: ## Measure how fast memory is tracked and copied (needs root)
	$(CARGO) test --release --package checkpoint --test checkpoint -- --ignored --nocapture memory::bench_

bench-idle: ## Measure the cost of 100,000 idle connections in the stack
	$(CARGO) bench --package netstack --bench idle

top-picture: quick test-packages ## Redraw the README's picture of `migd top` from a lab under load (needs root)
	$(LIVE) load --ignored=only picture::

golden-images: ## Record netstack's current image format as test data (FORMAT=v2)
	NETSTACK_WRITE_IMAGES=$(or $(FORMAT),$(error set FORMAT to the name of the new format)) \
		$(LIVE) stack --ignored=only generate_images

fuzz-seeds: ## Regenerate the seeds of the fuzz corpus
	$(LIVE) corpus --ignored=only generate_seeds
