# make demo    a three-node failover on this machine (ONCE=1: exits afterwards; DCS=etcd3: with etcd as the store)
# make package a .deb, an .rpm and a tarball in dist/
# make test    CI's tests: unit tests, seeded simulations, one conformance run per store and a real cluster for each mechanism
# make test-all        every test (PART=core, scenarios, operations, stores, backends, versions, compat, builds, packages or interop: one part)
# make test-safety     every test about split brain and lost data, also those that CI leaves out
# make test-stores     whole clusters on Consul, ZooKeeper, Kubernetes and etcd v2
# make test-versions   what depends on PostgreSQL's version, on 13 to 19 (VERSIONS="13 17": on these)
# make test-compat     the public API, stored data and upgrades under writes, against each release
# make test-builds     each library crate alone, the selections that other targets build, and the documentation with private items
# make test-embedding  the SQLite backend, which is built outside the workspace
# make crates  packages the library crates with `cargo package`, and builds each from its package
# make test-package    the packages on a clean Debian system
# make test-image      the Containerfile, with buildah
# make test-pods       the Helm chart and the manifests in real pods, under writes; needs root and cgroup v1 (QUORATE=FILE: that
#                      binary instead of a release build; ONLY="tls released": tests with these words in their names)
# make test-watchdog   the watchdog on a real device, in a small virtual machine that it may reset
# make interop life with Patroni, the real one: clusters that change their agents, clusters of both, either tool on either cluster
# make check   formatting, lints and the budgets of the tiers; never writes to the tree
# make check-ui   the linter and the type checker on the status page (FIX=1: formats it first)
# make check-chart   lints and tests the Helm chart, and fails if packaging/kubernetes is stale
# make manifests   regenerates packaging/kubernetes from the chart
# make book    builds the manual in target/book and checks the links of all Markdown files, offline
# make reference   regenerates docs/reference/quoratectl.md and metrics.md
# make bench   the embedded store beside etcd, our agent beside Patroni (QUICK=1: one round of each; ONLY=stores, agents or
#              requests, those of idle agents to each store: that part alone; STORE="Kubernetes Endpoints": to that store alone)
#              ONLY=incidents: outages beside Patroni; ONLY=overload: 20 minutes of saturation, and ONLY=faults: power losses and
#              stalls, both as root on hosts from `quorate init` (TTL=5: with that --ttl);
#              ONLY=elections: 100 and 1,000 elections on one client; ONLY=switchover: start-up, idle cost and switchovers, beside
#              Patroni and the same steps by hand; ONLY=loaded: switchovers under pgbench at scale 10 and 100; ONLY=clients: pgbench
#              through two PgBouncers during 100 switchovers (SWITCHOVERS=20: so many), which fails on a client error or a lost row;
#              ONLY=upgrade: the hold of a major upgrade at scale 10 and 100, beside the same steps by hand
# make conformance   the contract of a store on every store, as one table
# make sim     simulated clusters under faults (SEEDS=0..1000: which; MODE=async, on, strict, quorum or all; MINUTES=5: how long
#              faults may begin in each; TWICE=1: checks that each repeats). A failing seed is shrunk, and its history printed
# make chaos   real clusters in network namespaces under faults (MINUTES=10: how long; SEED=7: which faults; STORE=raft or etcd3;
#              MODE=async, on, strict or quorum)
# make drills  routine operations on a cluster like a production one (MINUTES=20: how long; SEED=7: which operations; STORE=raft or
#              etcd3; PROFILE=defaults, sample, failovers, upgrades or restores: that part alone; RUNS=10: so many upgrades and restores;
#              POSTGRESQL=18: that version for the other parts; AGENT=patroni: those parts on Patroni 4.1.6)
# make mutations   breaks every rule of the HA loop in turn, and shows which history and which tests notice (SEEDS=0..20;
#              RULES="word-broken no-fence": those only)
# make build   compiles everything, unoptimized
# make fmt     formats

.PHONY: demo package test test-all test-safety test-stores test-versions test-compat test-package test-image test-watchdog
.PHONY: test-embedding crates test-default test-scenarios test-backends test-doc interop check check-ui book reference bench conformance sim mutations chaos drills fmt build
.PHONY: test-builds test-pods test-operations check-chart manifests
.DELETE_ON_ERROR:
SHELL := bash
.SHELLFLAGS := -euo pipefail -c

CARGO ?= cargo
TARGET := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
export CARGO
VERSIONS ?= 13 14 15 16 17 18 19
# What the targets below build. `make test-builds` compiles the same selections.
HARNESS := -p agent -p tests --bins
LIBRARIES := $(addprefix --package ,dcs-core dcs-etcd dcs-consul dcs-zookeeper dcs-kubernetes dcs-raft ha-engine agent)
SIMULATION := -p simulation --bins
# Failures are told in words; a backtrace of the harness adds nothing to them.
export RUST_LIB_BACKTRACE ?= 0

demo: DCS ?= raft
demo:
	@scripts/install-deps demo
	@$(if $(filter etcd3,$(DCS)),scripts/install-deps etcd && scripts/install-deps build)
	$(CARGO) build --locked --profile demo -p agent --bin quorate --no-default-features --features $(if $(filter etcd3,$(DCS)),etcd,raft)
	$(TARGET)/demo/quorate demo $(if $(ONCE),--once) --store $(DCS)

build:
	$(CARGO) build --workspace --bins --all-features

package:
	@scripts/install-deps package
	$(CARGO) build --locked --release -p agent --bin quorate
	scripts/package $(TARGET)/release/quorate

test:
	@scripts/install-deps test
	scripts/run-tests ci doc

PARTS := core scenarios operations stores backends versions compat builds packages interop
PART.core := test
PART.scenarios := test-scenarios
PART.operations := test-operations
PART.stores := test-stores
PART.backends := test-backends
# The other parts run on the newest PostgreSQL of the system.
PART.versions = test-versions VERSIONS='$(filter-out $(lastword $(sort $(SYSTEM_VERSIONS))),$(VERSIONS))'
PART.compat := test-compat
PART.builds := test-builds test-embedding
PART.packages := test-package test-image test-watchdog
PART.interop := interop
SYSTEM_VERSIONS = $(patsubst /usr/lib/postgresql/%/bin/initdb,%,$(wildcard /usr/lib/postgresql/*/bin/initdb))

test-all:
	$(if $(filter-out $(PARTS),$(PART)),$(error PART has `$(filter-out $(PARTS),$(PART))`, but the parts are: $(PARTS)))
	$(MAKE) --jobs 1 --keep-going $(foreach part,$(or $(PART),$(PARTS)),$(PART.$(part)))

test-default:
	$(MAKE) test-all PART='core scenarios stores backends'

# Four programs serve only these tests. If one cannot be installed, its tests are listed as not run.
test-scenarios:
	@scripts/install-deps test
	-@scripts/install-deps browser
	-@scripts/install-servers openapi-tools
	-@scripts/install-servers seaweedfs
	scripts/run-tests scenarios pgbouncer-newest

test-operations:
	@scripts/install-deps test
	@scripts/install-servers pgbackrest
	@scripts/install-test-worker 13 14 15 17 18 19
	scripts/run-tests operations

test-doc test-safety test-stores test-backends: test-%:
	@scripts/install-deps test
	scripts/run-tests $*

test-versions:
	@scripts/install-deps test
	scripts/run-tests $(addprefix postgresql-,$(VERSIONS))

test-compat:
	@scripts/install-deps compat
	@scripts/install-servers pgbackrest postgresql-15 postgresql-18
	scripts/test-compat

test-builds:
	@scripts/install-deps build
	scripts/check-builds
	$(CARGO) package --locked --quiet --allow-dirty --no-verify $(LIBRARIES)
	$(CARGO) check --locked --quiet $(HARNESS)
	$(CARGO) check --locked --quiet $(SIMULATION)
	$(CARGO) check --locked --quiet -p mutations
	@# With private items: the only readers are those who work on them.
	RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" $(CARGO) doc --workspace --all-features --no-deps --document-private-items --locked --quiet

test-embedding: EXAMPLE := --manifest-path examples/sqlite-store/Cargo.toml
test-embedding: export CARGO_TARGET_DIR := $(abspath $(TARGET))
test-embedding:
	@scripts/install-deps test
	$(CARGO) fmt $(EXAMPLE) --check
	$(CARGO) clippy $(EXAMPLE) --locked --all-targets --no-deps -- -D warnings
	$(CARGO) test $(EXAMPLE) --locked --quiet

crates:
	@scripts/install-deps build
	$(CARGO) package --locked $(LIBRARIES)

test-package: package
	tests/package/run deb

test-image: package
	tests/package/run image

test-pods:
	@scripts/install-deps pods
	$(if $(QUORATE),,scripts/install-deps build && $(CARGO) build --locked --release -p agent --bin quorate)
	tests/pods/run '$(or $(QUORATE),$(TARGET)/release/quorate)' $(addprefix -k ,$(ONLY))

test-watchdog:
	@scripts/install-deps test
	@scripts/watchdog-vm install
	scripts/run-tests watchdog

interop:
	@SKIP=kubernetes scripts/install-deps test
	@scripts/install-servers consul patroni patroni-examples
	scripts/run-tests interop

check: book check-ui check-chart
	@scripts/install-deps check
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --all-features --locked -- -D warnings
	$(CARGO) deny --all-features check --hide-inclusion-graph bans licenses sources
	@# The advisories are worth knowing, but the machine that keeps them is not ours to depend on.
	@timeout 60 $(CARGO) deny --all-features check --hide-inclusion-graph advisories || echo "advisories: not clean, or not reachable (this does not fail the check)"
	scripts/check-paths
	scripts/check-layout
	scripts/ledger check
	shellcheck tests/src/hosts/boot.sh agent/src/cli/init/backup/*.sh packaging/image/*
	shellcheck --external-sources .ci/run scripts/{check-builds,check-tiers,dependency-cache,install-test-worker,package,protoc-shim,run-tests,test-compat} tests/package/* packaging/debian/postinst
	shellcheck --external-sources scripts/manifests tests/pods/{base-image,cluster,isolate,run} packaging/helm/quorate/files/*.sh
	@# Without a suite it only builds. `make test` reuses that build.
	scripts/run-tests
	scripts/manual --check $(TARGET)/debug
	scripts/check-tiers

check-ui: TOOLS := $(or $(QUORATE_SERVERS),/var/tmp/quorate-servers)/ui-tools/node_modules/.bin
check-ui:
	@scripts/install-deps ui
	$(TOOLS)/biome check $(if $(FIX),--write) --error-on-warnings --config-path .config/biome.json agent/src/rest/ui
	$(TOOLS)/tsc --project .config/tsconfig.json

check-chart manifests: export PATH := $(or $(QUORATE_SERVERS),/var/tmp/quorate-servers)/helm/bin:$(PATH)
check-chart:
	@scripts/install-deps chart
	perlcritic --quiet packaging/helm/quorate/files/*.pl
	helm lint --strict --quiet packaging/helm/quorate
	scripts/manifests --check
	python3 -B tests/pods/test_templates.py

manifests:
	@scripts/install-deps chart
	scripts/manifests

book: TYPED_PYTHON := scripts/check-layout scripts/manual
book: TOOLS := $(or $(QUORATE_SERVERS),/var/tmp/quorate-servers)/book-tools/bin
book:
	@scripts/install-deps book
	$(TOOLS)/ruff format --no-cache --line-length 140 --check $(TYPED_PYTHON) tests/pods
	$(TOOLS)/ruff check --no-cache --line-length 140 $(TYPED_PYTHON) tests/pods
	$(TOOLS)/mypy --strict --scripts-are-modules --cache-dir $(TARGET)/mypy $(TYPED_PYTHON)
	@# The links in tests/ledger are relative to docs/appendix, where they are checked.
	git ls-files --cached --others --exclude-standard '*.md' ':!tests/ledger' | $(TOOLS)/lychee --offline --include-fragments --no-progress --files-from -
	$(TOOLS)/mdbook build docs --dest-dir $(abspath $(TARGET))/book

reference:
	@scripts/install-deps check
	scripts/run-tests
	scripts/manual $(TARGET)/debug

bench:
	@scripts/install-deps bench
	@$(CARGO) build --release -p agent -p tests $(addprefix --bin=,quorate quoratectl bench warden)
	@$(TARGET)/release/bench $(if $(QUICK),--quick) $(if $(ONLY),--only $(ONLY)) $(if $(STORE),--store '$(STORE)') $(if $(TTL),--ttl $(TTL)) \
		$(if $(SWITCHOVERS),--switchovers $(SWITCHOVERS))

conformance:
	@scripts/install-deps test
	@scripts/conformance

sim: SEEDS ?= 0..100
sim: MODE ?= all
sim: MINUTES ?= 5
sim:
	@scripts/install-deps build
	@$(CARGO) build --profile simulation $(SIMULATION)
	@$(TARGET)/simulation/sim --seeds $(SEEDS) --mode $(MODE) --minutes $(MINUTES) $(if $(TWICE),--twice)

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
	@$(CARGO) build $(HARNESS)
	@$(TARGET)/debug/chaos --minutes $(MINUTES) --store $(STORE) --mode $(MODE) $(if $(SEED),--seed $(SEED))

drills: AGENT ?= quorate
drills: STORE ?= $(if $(filter patroni,$(AGENT)),etcd3,raft)
drills: MINUTES ?= 20
drills: SERVERS = $(or $(QUORATE_SERVERS),/var/tmp/quorate-servers)
drills:
	@scripts/install-deps drills
	@$(if $(filter patroni,$(AGENT)),scripts/install-servers patroni)
	@$(if $(POSTGRESQL),scripts/install-servers postgresql-$(POSTGRESQL) pgbackrest)
	@$(if $(filter patroni,$(AGENT))$(filter defaults sample failovers,$(PROFILE)),,scripts/install-servers pgbackrest && scripts/install-test-worker $(VERSIONS))
	@$(CARGO) build $(HARNESS)
	@$(if $(POSTGRESQL),QUORATE_TEST_PG_BIN=$(SERVERS)/postgresql-$(POSTGRESQL)/bin PATH="$(SERVERS)/pgbackrest/bin:$$PATH") \
		$(TARGET)/debug/drills --minutes $(MINUTES) --store $(STORE) --agent $(AGENT) $(if $(SEED),--seed $(SEED)) $(if $(PROFILE),--profile $(PROFILE)) \
		$(if $(RUNS),--runs $(RUNS))

fmt:
	$(CARGO) fmt --all
