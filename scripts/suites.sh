# shellcheck shell=bash
# The test suites, as nextest filters. Sourced by scripts/run-tests.
declare -A suite

scenario() { # scenario REGEX
  echo "(binary(scenarios) and test(/$1/))"
}

other_stores=$(scenario '::(consul|etcd_v2|kubernetes|kubernetes_configmaps|zookeeper)::')

# Each computes for more than a minute. Three prove that a checker notices a broken rule, and one exhausts the limit on YAML nodes.
costly='test(/::histories::with_a_(key|proof)_|::nodes_that_forget_their_votes|::aliases_that_multiply/)'

# `make test`: unit tests, seeded simulations, one conformance run per store and the main scenarios.
suite[quick]="
  not (kind(test) or $costly) or package(dcs-core)
  or package(ha-engine) and not (binary(softdog) or $costly)
  or package(tests) and not binary(scenarios)
  or package(dcs-raft) and not (binary(conformance) or binary(kill) or test(/_part_[234]$/) or $costly)
  or package(simulation) and test(/^(availability::|cases::|found::|seeds::synchronous_clusters)/)
  or binary(conformance) and test(/^on_(Consul|etcd_3_5|Endpoints|raft_embedded|zookeeper_3_8)$/)
  or $(scenario '::(etcd|raft)::(three_empty_nodes|when_the_primary_node_dies)')
  or $(scenario '::raft::(a_switchover_asked_of_a_replica|a_diverged_primary_is_rewound|a_leader_cut_off_from_everybody|a_lost_synchronous_standby)')
  or $(scenario '^tools::router::raft::|^tools::maintenance::raft::an_agent_upgrade|^usage::(check::raft::a_typo|client::raft::the_primary)')
  or $(scenario '^operations::upgrade::raft::under_pgbench')
  or $(scenario '^(usage::demo::it_(cleans|names)|usage::init::(the_quick|copied|a_debian)|upgrade::the_stored|interop::log::)')"

# These test what the agent does with PostgreSQL, whatever the store. Each has a twin on etcd.
raft_twins="
  $(scenario '^(disk|pause|rejoin|switchover)::raft::')
  or $(scenario '^damage::raft::(a_data_directory_of_another|a_switchover_request)')
  or $(scenario '^failover::raft::(when_only_the_postmaster|a_frozen_postmaster)')
  or $(scenario '^sync::raft::(the_modes_are_switched|a_restarted_synchronous|alone_a_strict|a_voter)')"

# `make test-safety`: every scenario about split brain or lost data on etcd, and on Raft if the store matters; a dead and a partitioned
# primary on the other stores. The clock drift scenario waits for a `ttl` of 200 s, so only `make test-all` runs it.
suite[safety]="
  binary(kill)
  or package(simulation) and test(/^sites::|^seeds::(asynchronous_clusters|strictly_synchronous_clusters|clusters_with_quorum)/)
  or $(scenario '^(availability|damage|disk|failover|failsafe|guard|pause|raft|rejoin|rollback|routine|standby|store|switchover|sync)::')
    and not ($other_stores or $raft_twins or test(/_allowed_clock_drift$/))
  or $(scenario '^partition::|^usage::host::|^tools::router::(production|with_etcd)::|::when_the_primary_node_dies|logical_slot_loses_no_change')
  or $(scenario '^slots::continuity::|^backup::archive::etcd::(a_new_primary|a_standby_follows|a_diverged_standby)')"

# These need more than `scripts/install-deps test` installs.
suite[interop]=$(scenario '^interop::')
suite[compat]="$(scenario '^upgrade::') or test(in_the_released_format)"
suite[watchdog]='binary(softdog)'

# Major upgrades and restores, also with a kill at each step.
suite[operations]=$(scenario '^operations::')

# Whole clusters on the stores other than etcd v3 and Raft.
suite[stores]="$other_stores and not (${suite[interop]} or ${suite[operations]})"

# Two suites share what is left, so every test is in some part of `make test-all`.
rest="not (${suite[quick]} or ${suite[safety]} or ${suite[interop]} or ${suite[compat]} or ${suite[watchdog]} or ${suite[stores]}
  or ${suite[operations]})"
suite[scenarios]="$rest and not package(dcs-*)"
suite[backends]="$rest and package(dcs-*)"

# What depends on the version of PgBouncer.
suite[router]=$(scenario '^tools::router::(production|raft|with_etcd)::')

# What depends on the version of PostgreSQL.
suite[versions]="
  binary(postgres_port)
  or $(scenario '^usage::init::(copied|a_debian)')
  or $(scenario '::raft::(three_empty_nodes|a_diverged_primary_is_rewound|a_switchover_asked_of_a_replica)')
  or $(scenario '::etcd::(a_lost_synchronous_standby|a_consumer_of_a_permanent_logical_slot)')"
