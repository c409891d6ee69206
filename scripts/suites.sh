# shellcheck shell=bash disable=SC2034
# The test suites, as nextest filters, and the budgets of the tiers. Sourced by scripts/run-tests and scripts/check-tiers.
#
# No suite names a test. A test declares its tier and labels, which become parts of its path: see "Tiers" in docs/development/testing.md.
declare -A suite

declared() { # declared WORD[|WORD...]
  echo "test(/(^|::)($1)(::|\$)/)"
}

scenario() { # scenario REGEX
  echo "(binary(scenarios) and test(/$1/))"
}

# `ci` is `make test`. A test that declares nothing belongs to it, except in the programs for one store's own faults and for the watchdog.
suite[extended]="($(declared extended) or binary(specific) or binary(softdog))"
suite[ci]="not ${suite[extended]}"
suite[all]='all()'

# `make test-safety`: split brain and lost data, in both tiers.
suite[safety]="(binary(scenarios) and $(declared safety) or binary(kill) or package(simulation) and kind(test))"

# The tests that start PostgreSQL under real agents.
suite[clusters]="(binary(scenarios) and not $(declared no_cluster))"

# The budgets of `ci` and of both tiers together, which scripts/check-tiers enforces.
declare -A most_clusters=([ci]=106 [all]=586)
declare -A fewest_safety_tests=([ci]=332 [all]=504)

# The parts of `make test-all`. The first three need more than `scripts/install-deps test` installs.
suite[interop]=$(scenario '^interop::')
suite[compat]="$(scenario '^upgrade::|::released::') or test(in_the_released_format)"
suite[watchdog]='binary(softdog)'

# The scenarios with the label `slow`, in slow mode, and those in the module `slow`.
suite[slow]="(binary(scenarios) and $(declared slow))"

# Major upgrades and restores, also with a kill at each step.
suite[operations]="$(scenario '^operations::') and not (${suite[compat]} or ${suite[slow]})"

# Whole clusters on the stores other than etcd v3 and Raft.
other_stores=$(scenario '::(consul|etcd_v2|kubernetes|kubernetes_configmaps|zookeeper)::')
suite[stores]="$other_stores and not (${suite[interop]} or ${suite[operations]} or ${suite[slow]})"

# Two suites share what is left, so every test is in some part.
rest="not (${suite[ci]} or ${suite[interop]} or ${suite[compat]} or ${suite[watchdog]} or ${suite[stores]} or ${suite[operations]})"
rest+=" and not ${suite[slow]}"
suite[scenarios]="$rest and not package(dcs-*)"
suite[backends]="$rest and package(dcs-*)"

# What depends on the version of PgBouncer.
suite[router]="$(scenario '^tools::router::') and not $other_stores"

# What depends on the version of PostgreSQL.
suite[versions]="binary(postgres_port) or binary(scenarios) and $(declared versions)"
