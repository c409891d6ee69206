# make demo    a cluster of three on this machine, before your eyes (ONCE=1: ends by itself; DCS=etcd3: with etcd as its store)
# make test    every test but those of the next four
# make test-stores     whole clusters on Consul, ZooKeeper, Kubernetes and the old API of etcd, as `make test` has them on etcd and the embedded store
# make test-versions   what depends on PostgreSQL's version, on those that `make test` leaves out (VERSIONS="13 17": on these)
# make test-watchdog   the watchdog on a real device, in a small virtual machine that it may reset
# make interop life with Patroni, the real one: clusters that change their agents, clusters of both, either tool on either cluster
# make check   everything CI checks besides; never writes to the tree
# make bench   the embedded store beside etcd, our agent beside Patroni (QUICK=1: one round of each; ONLY=stores, agents or
#              requests, those of idle agents to each store: that part alone; STORE="Kubernetes Endpoints": to that store alone)
# make conformance   the contract of a store on every store, as one table
# make sim     simulated clusters under faults (SEEDS=0..1000: which; MODE=async, on, strict, quorum or all; MINUTES=5: how long
#              faults may begin in each). A failing seed is shrunk, and its history printed
# make chaos   real clusters in network namespaces under faults (MINUTES=10: how long; SEED=7: which faults; STORE=raft or etcd3;
#              MODE=async, on, strict or quorum)
# make mutations   breaks every rule of the HA loop in turn, and shows which history and which tests notice (SEEDS=0..20;
#              RULES="word-broken no-fence": those only)
# make build   compiles everything, unoptimized
# make fmt     formats

.PHONY: demo test test-stores test-versions test-watchdog interop check bench conformance sim mutations chaos fmt build
.DELETE_ON_ERROR:
SHELL := bash
.SHELLFLAGS := -euo pipefail -c

CARGO ?= cargo
TARGET := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
# What tests could not run here, and why.
SKIPPED := $(abspath $(TARGET))/not-run.txt
# What the interop tests measured.
FIGURES := $(abspath $(TARGET))/interop.txt
# Failures are told in words; a backtrace of the harness adds nothing to them.
export RUST_LIB_BACKTRACE ?= 0

# The unoptimized build: it is there minutes earlier, and fast enough to watch.
demo: DCS ?= raft
demo:
	@scripts/install-deps run
	@$(if $(filter etcd3,$(DCS)),scripts/install-deps etcd)
	@scripts/install-deps build
	@$(CARGO) build --quiet -p agent -p tests --bins
	@$(TARGET)/debug/demo $(if $(ONCE),--once) --store $(DCS)

build:
	$(CARGO) build --workspace --bins --all-features

test:
	@scripts/install-deps test
	@rm -f $(SKIPPED)
	$(CARGO) build --workspace --bins --all-features
	@# What did not run is told at the end, however that comes.
	@trap 'if [ -s $(SKIPPED) ]; then sort -u $(SKIPPED); fi' EXIT; \
	export QUORATE_TEST_SKIPPED=$(SKIPPED); \
	failed=0; \
	$(CARGO) nextest run --workspace --all-features --no-fail-fast || failed=1; \
	CARGO=$(CARGO) scripts/test-postgresql 18 || failed=1; \
	$(CARGO) test --workspace --all-features --doc --quiet || failed=1; \
	exit $$failed

test-stores:
	@scripts/install-deps test
	@rm -f $(SKIPPED)
	$(CARGO) build --workspace --bins --all-features
	@trap 'if [ -s $(SKIPPED) ]; then sort -u $(SKIPPED); fi' EXIT; \
	QUORATE_TEST_SKIPPED=$(SKIPPED) $(CARGO) nextest run --workspace --all-features --profile stores

test-versions: VERSIONS ?= 13 14 16 17
test-versions:
	@scripts/install-deps test
	$(CARGO) build --workspace --bins --all-features
	CARGO=$(CARGO) scripts/test-postgresql $(VERSIONS)

test-watchdog:
	@scripts/install-deps build
	@scripts/watchdog-vm install
	$(CARGO) test --workspace --all-features --test softdog

interop:
	@SKIP=kubernetes scripts/install-deps test
	@scripts/install-servers consul patroni patroni-examples
	@rm -f $(SKIPPED) $(FIGURES)
	$(CARGO) build --workspace --bins --all-features
	@trap 'sort -u $(SKIPPED) $(FIGURES) 2>/dev/null || true' EXIT; \
	QUORATE_TEST_SKIPPED=$(SKIPPED) QUORATE_TEST_FIGURES=$(FIGURES) $(CARGO) nextest run --workspace --all-features --profile interop --no-fail-fast

check:
	@scripts/install-deps check
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --all-features --locked -- -D warnings
	@# With private items: the only readers are those who work on them.
	RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" $(CARGO) doc --workspace --all-features --no-deps --document-private-items --locked --quiet
	$(CARGO) deny --all-features check --hide-inclusion-graph bans licenses sources
	@# The advisories are worth knowing, but the machine that keeps them is not ours to depend on.
	@timeout 60 $(CARGO) deny --all-features check --hide-inclusion-graph advisories || echo "advisories: not clean, or not reachable (this does not fail the check)"
	scripts/check-paths
	scripts/ledger check

bench:
	@scripts/install-deps bench
	@$(CARGO) build --release --quiet -p agent -p tests --bins
	@$(TARGET)/release/bench $(if $(QUICK),--quick) $(if $(ONLY),--only $(ONLY)) $(if $(STORE),--store '$(STORE)')

conformance:
	@scripts/install-deps test
	@scripts/conformance

sim: SEEDS ?= 0..100
sim: MODE ?= all
sim: MINUTES ?= 5
sim:
	@scripts/install-deps build
	@$(CARGO) build --quiet --profile simulation -p simulation --bins
	@$(TARGET)/simulation/sim --seeds $(SEEDS) --mode $(MODE) --minutes $(MINUTES)

mutations:
	@scripts/install-deps build
	@$(CARGO) run --quiet -p mutations -- $(if $(SEEDS),--seeds $(SEEDS)) $(RULES)

chaos: STORE ?= raft
chaos: MODE ?= on
chaos: MINUTES ?= 10
# Where Debian has `nft`, and not every user looks.
chaos: export PATH := $(PATH):/usr/sbin:/sbin
chaos:
	@scripts/install-deps chaos
	@$(if $(filter etcd3,$(STORE)),scripts/install-deps etcd)
	@scripts/install-deps build
	@$(CARGO) build --quiet -p agent -p tests --bins
	@$(TARGET)/debug/chaos --minutes $(MINUTES) --store $(STORE) --mode $(MODE) $(if $(SEED),--seed $(SEED))

fmt:
	$(CARGO) fmt --all
