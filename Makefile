# `make help` lists the targets. It prints the `##` lines above each one.

.PHONY: demo package test test-all test-safety test-stores test-versions test-compat test-package test-image test-watchdog
.PHONY: test-embedding crates test-default test-scenarios test-backends test-doc interop check check-ui book bench bench-archive conformance sim mutations chaos drills fmt build
.PHONY: help test-builds test-pods test-operations test-slow test-simulation check-chart manifests
.DELETE_ON_ERROR:
SHELL := bash
.SHELLFLAGS := -euo pipefail -c

CARGO ?= cargo
TARGET := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
export CARGO
VERSIONS ?= 13 14 15 16 17 18 19
# What the targets below build. `make test-builds` compiles the same selections.
HARNESS := -p agent -p tests --bins
SIMULATION := -p simulation --bins
# Failures are told in words; a backtrace of the harness adds nothing to them.
export RUST_LIB_BACKTRACE ?= 0

demo: DCS ?= raft
## Show a three-node failover on this machine.
## ONCE=1 exits afterwards. DCS=etcd3 uses etcd as the store.
demo:
	@scripts/install-deps demo
	@$(if $(filter etcd3,$(DCS)),scripts/install-deps etcd && scripts/install-deps build)
	$(CARGO) build --locked --profile demo -p agent --bin quorate --no-default-features --features $(if $(filter etcd3,$(DCS)),etcd,raft)
	$(TARGET)/demo/quorate demo $(if $(ONCE),--once) --store $(DCS)

## Compile all programs, unoptimized.
build:
	$(CARGO) build --workspace --bins --all-features

## Write a .deb, an .rpm and a tarball to dist/.
package:
	@scripts/install-deps package
	$(CARGO) build --locked --release -p agent --bin quorate
	scripts/package $(TARGET)/release/quorate

## Run CI's tests: unit tests, simulations, and a real cluster for each mechanism.
test:
	@scripts/install-deps test
	scripts/run-tests ci doc

PARTS := core simulation scenarios operations slow stores backends versions compat builds packages interop
PART.core := test
PART.simulation := test-simulation
PART.scenarios := test-scenarios
PART.operations := test-operations
PART.slow := test-slow
PART.stores := test-stores
PART.backends := test-backends
# The other parts run on the newest PostgreSQL of the system.
PART.versions = test-versions VERSIONS='$(filter-out $(lastword $(sort $(SYSTEM_VERSIONS))),$(VERSIONS))'
PART.compat := test-compat
PART.builds := test-builds test-embedding
PART.packages := test-package test-image test-watchdog
PART.interop := interop
SYSTEM_VERSIONS = $(patsubst /usr/lib/postgresql/%/bin/initdb,%,$(wildcard /usr/lib/postgresql/*/bin/initdb))

## Run every test except test-pods.
## PART="stores backends" selects among: core simulation scenarios operations slow stores backends versions compat builds packages interop.
test-all:
	$(if $(filter-out $(PARTS),$(PART)),$(error PART has `$(filter-out $(PARTS),$(PART))`, but the parts are: $(PARTS)))
	$(MAKE) --jobs 1 --keep-going $(foreach part,$(or $(PART),$(PARTS)),$(PART.$(part)))

## Run the parts core, scenarios, stores and backends.
test-default:
	$(MAKE) test-all PART='core scenarios stores backends'

# Some programs serve only these tests. If one cannot be installed, its tests are listed as not run.
## Run the scenarios on etcd and Raft that CI leaves out, including the manual's procedures.
test-scenarios:
	@scripts/install-deps test
	-@scripts/install-deps browser
	-@scripts/install-deps drivers
	-@scripts/install-servers openapi-tools
	-@scripts/install-servers pgbackrest
	-@scripts/install-servers pgbouncer-newest
	-@scripts/install-servers seaweedfs
	scripts/run-tests scenarios pgbouncer-newest

# No two seconds give the same range.
## Simulate 4,000 histories that have never run, and print their seeds.
test-simulation:
	first=$$(($$(date +%s) * 1000)); $(MAKE) sim SEEDS=$$first..$$((first + 1000)) MODE=all

## Test major upgrades and restores, also with a kill at each step.
test-operations:
	@scripts/install-deps test
	@scripts/install-servers pgbackrest
	@scripts/install-test-worker 13 14 15 17 18 19
	scripts/run-tests operations

## Run scenarios in slow mode, where checkpoints, replay, archiving, backups and rewinds take several `ttl`.
test-slow:
	@scripts/install-deps test
	@scripts/install-servers pgbackrest postgresql-15 postgresql-18
	scripts/run-tests slow

## Run every test for split brain and data loss, in both tiers.
test-safety:
## Test whole clusters on Consul, ZooKeeper, Kubernetes and etcd v2.
test-stores:
## Run the remaining conformance runs, store-specific tests and Raft simulations.
test-backends:
## Run the examples in the API documentation.
test-doc:

test-doc test-safety test-stores test-backends: test-%:
	@scripts/install-deps test
	scripts/run-tests $*

## Run the version-dependent tests on PostgreSQL 13 to 19. VERSIONS="13 17" selects some.
test-versions:
	@scripts/install-deps test
	scripts/run-tests $(addprefix postgresql-,$(VERSIONS))

## Open the stored data of each release, and upgrade a cluster from the last one.
test-compat:
	@scripts/install-deps test
	@scripts/install-servers pgbackrest postgresql-15 postgresql-18
	scripts/test-compat

## Build each library crate alone, the selections of other targets, and the API documentation.
test-builds:
	@scripts/install-deps build
	scripts/check-builds
	scripts/package-crates --no-build
	$(CARGO) check --locked --quiet $(HARNESS)
	$(CARGO) check --locked --quiet $(SIMULATION)
	$(CARGO) check --locked --quiet -p mutations
	@# With private items: the only readers are those who work on them.
	RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" $(CARGO) doc --workspace --all-features --no-deps --document-private-items --locked --quiet

test-embedding: EXAMPLE := --manifest-path examples/sqlite-store/Cargo.toml
test-embedding: export CARGO_TARGET_DIR := $(abspath $(TARGET))
## Test the SQLite backend, which is built outside the workspace.
test-embedding:
	@scripts/install-deps test
	$(CARGO) fmt $(EXAMPLE) --check
	$(CARGO) clippy $(EXAMPLE) --locked --all-targets --no-deps -- -D warnings
	$(CARGO) test $(EXAMPLE) --locked --quiet

## Package the library crates into target/crates, with `agent` as `quorate`, and build a program against them.
crates:
	@scripts/install-deps build
	scripts/package-crates

## Test the packages on a clean Debian system.
test-package: package
	tests/package/run deb

## Build and test the container image, with buildah.
test-image: package
	tests/package/run image

## Test the Helm chart and the manifests in real pods. It needs root and cgroup v1.
## QUORATE=FILE tests that binary. ONLY="tls released" selects tests by name.
test-pods:
	@scripts/install-deps pods
	$(if $(QUORATE),,scripts/install-deps build && $(CARGO) build --locked --release -p agent --bin quorate)
	tests/pods/run '$(or $(QUORATE),$(TARGET)/release/quorate)' "$$(scripts/released-agent)" $(addprefix -k ,$(ONLY))

## Test a real watchdog device in a virtual machine.
test-watchdog:
	@scripts/install-deps test
	@scripts/watchdog-vm install
	scripts/run-tests watchdog

## Test migrations from and to Patroni, mixed clusters, and both control tools.
interop:
	@SKIP=kubernetes scripts/install-deps test
	@scripts/install-servers consul patroni patroni-examples
	scripts/run-tests interop

check: C_WARNINGS := -Wall -Wextra -Wpedantic -Wconversion -Wshadow -Wformat=2 -Wstrict-prototypes -Wmissing-prototypes -Werror
## Check formatting, lints, licences, the manual and the budgets of the test tiers.
check: check-ui check-chart
	@scripts/install-deps check
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --all-features --locked -- -D warnings
	$(CARGO) deny --all-features check --hide-inclusion-graph bans licenses sources
	@# The advisories are worth knowing, but the machine that keeps them is not ours to depend on.
	@timeout 60 $(CARGO) deny --all-features check --hide-inclusion-graph advisories || echo "advisories: not clean, or not reachable (this does not fail the check)"
	$(CC) -D_GNU_SOURCE -O2 $(C_WARNINGS) -c -o /dev/null tests/src/slow/delay.c
	clang-tidy --quiet --config-file .config/clang-tidy.yaml tests/src/slow/delay.c -- -D_GNU_SOURCE
	javac -Xlint:all -Werror -d $(TARGET)/clients tests/clients/*.java
	scripts/check-paths
	scripts/check-layout
	scripts/ledger
	shellcheck examples/routing/*.sh tests/src/hosts/boot.sh packaging/image/*
	shellcheck --external-sources .ci/run scripts/{bench-archive,check-builds,check-tiers,dependency-cache,install-test-worker,package,package-crates,protoc-shim,released-agent,run-tests,test-compat} tests/package/* packaging/debian/postinst
	shellcheck --external-sources scripts/manifests tests/pods/{base-image,cluster,isolate,run} packaging/helm/quorate/files/*.sh
	@# It builds the tests, and `make test` reuses that build.
	$(MAKE) book
	scripts/check-tiers

check-ui: TOOLS := $(or $(QUORATE_SERVERS),/var/tmp/quorate-servers)/ui-tools/node_modules/.bin
## Lint and type-check the status page. FIX=1 formats it first.
check-ui:
	@scripts/install-deps ui
	$(TOOLS)/biome check $(if $(FIX),--write) --error-on-warnings --config-path .config/biome.json agent/src/node/rest/ui tests/clients
	$(TOOLS)/tsc --project .config/tsconfig.json

check-chart manifests: export PATH := $(or $(QUORATE_SERVERS),/var/tmp/quorate-servers)/helm/bin:$(PATH)
## Lint and test the Helm chart, and fail if packaging/kubernetes is stale.
check-chart:
	@scripts/install-deps chart
	helm lint --strict --quiet packaging/helm/quorate
	scripts/manifests --check
	python3 -B tests/pods/test_templates.py

## Regenerate packaging/kubernetes from the chart.
manifests:
	@scripts/install-deps chart
	scripts/manifests

book: TYPED_PYTHON := scripts/check-layout scripts/manual
book: TOOLS := $(or $(QUORATE_SERVERS),/var/tmp/quorate-servers)/book-tools/bin
book: LYCHEE = $(TOOLS)/lychee --offline --include-fragments --no-progress
## Generate the appendix, check all links offline, and build the manual in target/book.
## QUORATE=FILE takes the help texts from that binary instead of building one.
book:
	@scripts/install-deps book
	$(TOOLS)/ruff format --no-cache --line-length 140 --check $(TYPED_PYTHON) tests/pods tests/clients
	$(TOOLS)/ruff check --no-cache --line-length 140 $(TYPED_PYTHON) tests/pods tests/clients
	$(TOOLS)/mypy --strict --scripts-are-modules --cache-dir $(TARGET)/mypy $(TYPED_PYTHON)
	git ls-files --cached --others --exclude-standard '*.md' | $(LYCHEE) --files-from -
	@# Without a suite, run-tests only builds.
	$(if $(QUORATE),,scripts/install-deps check && scripts/run-tests)
	rm -rf $(TARGET)/manual
	scripts/manual '$(or $(QUORATE),$(TARGET)/debug/quorate)' $(TARGET)/manual
	find $(TARGET)/manual -name '*.md' | $(LYCHEE) --files-from -
	$(TOOLS)/mdbook build $(TARGET)/manual/docs --dest-dir $(abspath $(TARGET))/book

## Benchmark a release build. QUICK=1 runs one round. ONLY= selects a part; the first three are the default:
##   stores      embedded Raft beside etcd
##   agents      start-up, idle cost, switchover, failover and health checks, beside Patroni
##   requests    the idle load on each store (STORE="Kubernetes Endpoints" selects one)
##   switchover  start-up, idle cost and switchovers, beside Patroni and the same steps by hand
##   idle        an idle leader beside Patroni, and memory over 400 switchovers (SWITCHOVERS=20 makes that 80)
##   idle-init   idle agents on hosts from `quorate init`, as root
##   loaded      switchovers under pgbench
##   clients     switchovers through PgBouncer (SWITCHOVERS=20 sets their number)
##   upgrade     a major upgrade, beside the same steps by hand
##   incidents   outages, beside Patroni
##   slow        write gaps with slow checkpoints, replay and archiving, beside Patroni
##   faults      power losses and stalls on hosts from `quorate init`, as root (TTL=5 sets --ttl)
##   applications  real drivers and pools on the same hosts, in a power loss and a switchover, beside Patroni
##   overload    the same hosts during 20 minutes of saturation
##   elections   100 and 1,000 elections on one client
bench:
	@scripts/install-deps bench
	@$(if $(filter applications,$(ONLY)),scripts/install-deps drivers)
	@$(CARGO) build --release -p agent -p tests $(addprefix --bin=,quorate quoratectl bench warden)
	@$(TARGET)/release/bench $(if $(QUICK),--quick) $(if $(ONLY),--only $(ONLY)) $(if $(STORE),--store '$(STORE)') $(if $(TTL),--ttl $(TTL)) \
		$(if $(SWITCHOVERS),--switchovers $(SWITCHOVERS))

## Compare the speed of the generated archive_command with plain pgBackRest.
bench-archive:
	@scripts/install-deps drills
	@$(CARGO) build --release -p agent --bin quorate
	@scripts/bench-archive $(TARGET)/release/quorate

## Run the store contract on every store, and print one table.
conformance:
	@scripts/install-deps test
	@scripts/conformance

sim: SEEDS ?= 0..100
sim: MODE ?= all
sim: MINUTES ?= 5
## Simulate clusters under faults, and shrink a failing seed.
## SEEDS=0..1000, MODE=async|on|strict|quorum|all, MINUTES=5 (of faults). TWICE=1 checks that each run repeats.
sim:
	@scripts/install-deps build
	@$(CARGO) build --profile simulation $(SIMULATION)
	@$(TARGET)/simulation/sim --seeds $(SEEDS) --mode $(MODE) --minutes $(MINUTES) $(if $(TWICE),--twice)

## Break each rule of the HA loop in turn, and show what detects it. SEEDS=0..20, RULES="word-broken no-fence".
mutations:
	@scripts/install-deps build
	@$(CARGO) run --quiet -p mutations -- $(if $(SEEDS),--seeds $(SEEDS)) $(RULES)

chaos: STORE ?= raft
chaos: MODE ?= on
chaos: MINUTES ?= 10
# Where Debian has `nft`, and not every user looks.
chaos: export PATH := $(PATH):/usr/sbin:/sbin
## Run real clusters in network namespaces under random faults.
## MINUTES=10, SEED=7, STORE=raft|etcd3, MODE=async|on|strict|quorum.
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
## Run routine operations on a production-like cluster. MINUTES=20, SEED=7, STORE=raft|etcd3.
## PROFILE=defaults|sample|failovers|upgrades|restores|backups selects a part, and RUNS=10 sets the runs of the last three.
## POSTGRESQL=18 and AGENT=patroni apply to the other parts. The part `backups` always uses Raft.
drills:
	@scripts/install-deps drills
	@$(if $(filter patroni,$(AGENT)),scripts/install-servers patroni)
	@$(if $(POSTGRESQL),scripts/install-servers postgresql-$(POSTGRESQL) pgbackrest)
	@$(if $(filter patroni,$(AGENT))$(filter defaults sample failovers,$(PROFILE)),,scripts/install-servers pgbackrest postgresql-15 postgresql-18)
	@$(if $(filter patroni,$(AGENT))$(filter defaults sample failovers backups,$(PROFILE)),,scripts/install-test-worker $(VERSIONS))
	@$(CARGO) build $(HARNESS)
	@$(if $(POSTGRESQL),QUORATE_TEST_PG_BIN=$(SERVERS)/postgresql-$(POSTGRESQL)/bin PATH="$(SERVERS)/pgbackrest/bin:$$PATH") \
		$(TARGET)/debug/drills --minutes $(MINUTES) --store $(STORE) --agent $(AGENT) $(if $(SEED),--seed $(SEED)) $(if $(PROFILE),--profile $(PROFILE)) \
		$(if $(RUNS),--runs $(RUNS))

## Format the Rust code.
fmt:
	$(CARGO) fmt --all

## List the targets.
help:
	@awk -F : '/^## / { text = text (text ? "\n" sprintf("%17s", "") : "") substr($$0, 4); next } \
		text { printf "%-17s%s\n", $$1, text; text = "" }' $(MAKEFILE_LIST)
