//! The mutation variants, each of which deliberately breaks a rule of the HA loop.
//!
//! A variant replaces a snippet that occurs exactly once in its file. In a longer snippet, `«` and `»` enclose the part that is
//! replaced, and the rest is context that locates it.

/// One way to break a rule.
#[derive(Debug)]
pub(crate) struct Variant {
    /// The name that selects the variant on the command line.
    pub(crate) name: &'static str,
    /// A label from `tests/ledger/evidence.md`, or the topic of the rule.
    pub(crate) rule: &'static str,
    /// The injected fault, as `make mutations` prints it.
    pub(crate) fault: &'static str,
    pub(crate) changes: &'static [Change],
    pub(crate) harm: Harm,
}

/// The worst effect that a variant can have on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harm {
    /// A safety invariant is violated.
    Safety,
    /// A safety invariant is violated, and the named simulation script must detect it.
    FakedProof(&'static str),
    /// The named mechanism still upholds the invariants.
    CoveredBy(&'static str),
    /// Downtime, a delay or needless work.
    Availability,
}

/// A code snippet and its replacement.
#[derive(Debug)]
pub(crate) struct Change {
    /// The path relative to `ha-engine/src`.
    pub(crate) file: &'static str,
    pub(crate) original: &'static str,
    pub(crate) broken: &'static str,
}

const fn change(file: &'static str, original: &'static str, broken: &'static str) -> Change {
    Change { file, original, broken }
}

pub(crate) const VARIANTS: &[Variant] = &[
    // ---- the lease -------------------------------------------------------------------------------------------------
    Variant {
        name: "no-time-for-the-stop",
        harm: Harm::Safety,
        rule: "X1",
        fault: "the fence stops PostgreSQL at the end of the lease, leaving no time for the shutdown",
        changes: &[change("driver/fence.rs", "earliest_expiry(lease).saturating_sub(GUARD)", "lease.valid_until()")],
    },
    Variant {
        name: "lease-counted-from-the-answer",
        harm: Harm::Safety,
        rule: "X1",
        fault: "a renewed lease is counted from the response instead of the request",
        changes: &[change("driver/renewal.rs", "Event::LockRenewed(«*lease»,", "LeaderLease::granted(now, self.settings.global.ttl)")],
    },
    Variant {
        name: "no-fence",
        harm: Harm::Safety,
        rule: "X1",
        fault: "only the HA loop stops a primary whose lease expires",
        changes: &[change("driver/observe.rs", "self.guards.fence.arm(lease, guard, postmaster)", "()")],
    },
    Variant {
        name: "renewal-comes-last",
        harm: Harm::Availability,
        rule: "X1",
        fault: "the leader queries PostgreSQL before it renews the lock",
        changes: &[change("driver/observe.rs", "&& «self.promise().is_none()»", "false")],
    },
    Variant {
        name: "watchdog-fed-late",
        harm: Harm::Safety,
        rule: "X1",
        fault: "the watchdog is fed regardless of the age of the renewal",
        changes: &[change("driver/watchdog.rs", "lease.sent_at() + patience", "self.clock.now() + patience")],
    },
    Variant {
        name: "lease-outlives-a-shorter-ttl",
        harm: Harm::Safety,
        rule: "X1",
        fault: "a lease keeps its length when `ttl` is reduced",
        changes: &[
            change("decide/events.rs", "lease.shortened_to(ttl)", "lease"),
            change("decide/events.rs", "lease.shortened_to(settings.global.ttl)", "lease"),
        ],
    },
    Variant {
        name: "promotion-without-a-look-at-the-lease",
        harm: Harm::Safety,
        rule: "X1",
        fault: "a promotion continues after its lease has expired",
        changes: &[change("driver/jobs/tasks.rs", "if «!self.may_be_primary()» {\n            tracing::warn!(\"not promoting", "false")],
    },
    Variant {
        name: "restart-without-a-look-at-the-lease",
        harm: Harm::Safety,
        rule: "X1",
        fault: "a restart starts a primary whose lease has expired",
        changes: &[change("driver/jobs/tasks.rs", "Task::Restart { .. } if «self.would_start_without_the_lock()»", "false")],
    },
    // ---- the lock --------------------------------------------------------------------------------------------------
    Variant {
        name: "primary-ignores-the-lock-of-another",
        harm: Harm::Safety,
        rule: "lock loss",
        fault: "a primary keeps running although another member holds the lock",
        changes: &[change("decide/role/replica.rs", "} else if «c.obs.server.is_or_becomes_primary()»", "false")],
    },
    Variant {
        name: "primary-ignores-a-refused-renewal",
        harm: Harm::CoveredBy("the fence"),
        rule: "lock loss",
        fault: "a primary keeps running after its renewal is rejected",
        changes: &[change("decide/role/leader.rs", "c.demote(DemoteKind::ImmediateNoLock)", "()")],
    },
    Variant {
        name: "refused-renewal-counts",
        harm: Harm::CoveredBy("the fence"),
        rule: "lock loss",
        fault: "a rejected renewal counts as successful",
        changes: &[change("decide/cycle.rs", "self.state.lock.lease = None;\n                «Ok(false)»", "Ok(true)")],
    },
    Variant {
        name: "task-outlives-the-lock",
        harm: Harm::CoveredBy("the fence"),
        rule: "lock loss",
        fault: "a primary that loses the lock during a task keeps running",
        changes: &[change(
            "decide/lifecycle/busy.rs",
            "c.push(Command::Demote(DemoteKind::ImmediateNoLock));\n            c.push(Command::CancelTask)",
            "()",
        )],
    },
    Variant {
        name: "task-ends-before-the-clients",
        harm: Harm::CoveredBy("the fence"),
        rule: "lock loss",
        fault: "a primary that loses the lock finishes its task before it disconnects clients",
        changes: &[change(
            "decide/lifecycle/busy.rs",
            "c.push(Command::Demote(DemoteKind::ImmediateNoLock));\n            c.push(Command::CancelTask)",
            "c.push(Command::CancelTask);\n            c.push(Command::Demote(DemoteKind::ImmediateNoLock))",
        )],
    },
    Variant {
        name: "start-outlives-the-lock",
        harm: Harm::CoveredBy("the fence"),
        rule: "lock loss",
        fault: "a primary that loses the lock during startup keeps running",
        changes: &[change("decide/lifecycle/starting.rs", "c.demote(DemoteKind::ImmediateNoLock)", "()")],
    },
    Variant {
        name: "loop-ignores-a-lost-store",
        harm: Harm::CoveredBy("the fence"),
        rule: "store loss",
        fault: "the HA loop does not stop a primary that has lost the store",
        changes: &[change("decide/fencing/store_lost.rs", "None => «c.push(Command::Demote(DemoteKind::Offline))»", "()")],
    },
    Variant {
        name: "nobody-minds-a-lost-store",
        harm: Harm::Safety,
        rule: "store loss, X1",
        fault: "neither the HA loop nor the fence stops a primary that has lost the store",
        changes: &[
            change("decide/fencing/store_lost.rs", "None => «c.push(Command::Demote(DemoteKind::Offline))»", "()"),
            change("driver/observe.rs", "self.guards.fence.arm(lease, guard, postmaster)", "()"),
        ],
    },
    Variant {
        name: "lock-released-before-the-stop",
        harm: Harm::Safety,
        rule: "switchover",
        fault: "a switchover releases the lock before PostgreSQL has stopped",
        changes: &[change(
            "driver/step_down/machine.rs",
            "(StepDown::Draining, Event::Drained) => «stop»",
            "(stop.0, vec![release(Fenced::by_event(crate::ports::StopEvent::BackendsGone), None, policy), Command::Stop])",
        )],
    },
    // ---- the election ----------------------------------------------------------------------------------------------
    Variant {
        name: "bare-positions",
        harm: Harm::Safety,
        rule: "X2",
        fault: "WAL positions on different timelines are compared directly",
        changes: &[change(
            "decide/election/rank.rs",
            "let reported = «reported_rank(node)»",
            "Rank { position: node.position, ..Rank::default() }",
        )],
    },
    Variant {
        name: "misleading-position",
        harm: Harm::Availability,
        rule: "X2",
        fault: "a node on an abandoned timeline prevents Patroni agents from promoting",
        changes: &[change("driver/publish.rs", "self.state.misleads_by_position()", "false")],
    },
    Variant {
        name: "hidden-primary",
        harm: Harm::Safety,
        rule: "X3",
        fault: "only eligible nodes are asked whether they are a primary",
        changes: &[change(
            "decide/election/race.rs",
            "let mut members = «peers::known_members(c)»",
            "peers::known_members(c).into_iter().filter(|member| !member.record.tags.nofailover()).collect()",
        )],
    },
    Variant {
        name: "living-primary",
        harm: Harm::Safety,
        rule: "election",
        fault: "a running primary does not prevent a promotion",
        changes: &[change("decide/election/elect.rs", "bool {\n        «other.has(Reason::Primary)»\n", "false")],
    },
    Variant {
        name: "lag-is-no-matter",
        harm: Harm::Safety,
        rule: "election",
        fault: "a node that lags more than `maximum_lag_on_failover` wins",
        changes: &[change("decide/election/eligibility.rs", "exceeds_lag(self.cfg, self.lag(node))", "false")],
    },
    Variant {
        name: "positions-are-not-compared",
        harm: Harm::Safety,
        rule: "election",
        fault: "a node wins although others have more WAL",
        changes: &[change("decide/election/elect.rs", "self.is_rival(other) && self.rank(other) > self.rank(node)", "false")],
    },
    Variant {
        name: "votes-are-not-counted",
        harm: Harm::Safety,
        rule: "election",
        fault: "in quorum mode a node wins without votes",
        changes: &[change("decide/election/elect.rs", "!self.has_quorum(node)", "false")],
    },
    Variant {
        name: "stranger-needs-no-more-votes",
        harm: Harm::Safety,
        rule: "election",
        fault: "in quorum mode a non-voter needs no more votes than a voter",
        changes: &[change("decide/election/votes.rs", "i64::from(self.is_listed(node))", "1")],
    },
    Variant {
        name: "old-primary-takes-the-lock",
        harm: Harm::Safety,
        rule: "election",
        fault: "a primary on an old timeline reacquires the lock",
        changes: &[change("decide/election/incumbent.rs", "own < newest", "false")],
    },
    Variant {
        name: "outsiders-race",
        harm: Harm::Safety,
        rule: "election",
        fault: "in synchronous mode nodes outside `/sync` take part in the election",
        changes: &[
            change("decide/election/eligibility.rs", "self.may_win_by_votes(node)", "true"),
            change("decide/election/elect.rs", "!self.has_quorum(node)", "self.counts_votes() && !self.has_quorum(node)"),
        ],
    },
    Variant {
        name: "damaged-sync-key",
        harm: Harm::Safety,
        rule: "X8",
        fault: "all nodes take part in the election when `/sync` is corrupt",
        changes: &[change("decide/election/eligibility.rs", "self.view.sync.damaged", "false")],
    },
    // ---- stopping and starting ---------------------------------------------------------------------------------------
    Variant {
        name: "task-starts-the-server-again",
        harm: Harm::CoveredBy("the fence"),
        rule: "X9",
        fault: "a primary that has lost the store stops PostgreSQL without cancelling a task that may start it",
        changes: &[change("decide/fencing/store_lost.rs", "c.push(Command::CancelTask)", "()")],
    },
    Variant {
        name: "promotion-outlives-the-lock",
        harm: Harm::CoveredBy("the fence"),
        rule: "X10",
        fault: "a promotion continues after the lock is lost",
        changes: &[
            change(
                "decide/lifecycle/busy.rs",
                "matches!(c.obs.server.role, Role::Primary | Role::Promoted)",
                "c.obs.server.role == Role::Primary",
            ),
            change("decide/role/leader.rs", "!c.obs.server.is_or_becomes_primary()", "!c.obs.server.is_primary()"),
        ],
    },
    Variant {
        name: "promotion-outlives-the-store",
        harm: Harm::CoveredBy("the fence"),
        rule: "X10",
        fault: "a promotion continues after the store is lost",
        changes: &[change("decide/fencing/store_lost.rs", "!c.obs.server.is_or_becomes_primary()", "!c.obs.server.is_primary()")],
    },
    Variant {
        name: "promotion-outlives-another-leader",
        harm: Harm::CoveredBy("the fence"),
        rule: "X10",
        fault: "a promotion continues although another member leads",
        changes: &[change("decide/role/replica.rs", "} else if «c.obs.server.is_or_becomes_primary()»", "c.is_primary()")],
    },
    Variant {
        name: "nobody-to-take-over",
        harm: Harm::Availability,
        rule: "X11",
        fault: "a crashed primary that is due to fail over is not restarted when no candidate exists",
        changes: &[change("decide/lifecycle/recovery.rs", "limit = Some(None)", "limit = None")],
    },
    Variant {
        name: "hook-before-an-immediate-stop",
        harm: Harm::CoveredBy("the fence"),
        rule: "X12",
        fault: "a hook runs before an immediate shutdown",
        changes: &[change(
            "driver/step_down/executor.rs",
            "StopRequest::immediate(self.policy.timeout.unwrap_or_default())",
            "StopRequest { hook: self.order.hook, ..StopRequest::immediate(self.policy.timeout.unwrap_or_default()) }",
        )],
    },
    Variant {
        name: "end-of-the-log-is-missing",
        harm: Harm::Safety,
        rule: "X13",
        fault: "a stopping leader releases the lock to a node that lacks the end of its WAL",
        changes: &[change("decide/election/successors.rs", "node.position < goal", "false")],
    },
    Variant {
        name: "checkpoint-record-is-missing",
        harm: Harm::Availability,
        rule: "X13",
        fault: "a stopping leader releases the lock to a node that has only the start of its last WAL record",
        changes: &[change("decide/operator/switchover.rs", "=> («end.checkpoint_end»,", "end.checkpoint")],
    },
    Variant {
        name: "lock-lost-while-stopping",
        harm: Harm::CoveredBy("the fence"),
        rule: "X13",
        fault: "an exiting agent does not renew the lock while PostgreSQL shuts down",
        changes: &[change("driver/shutdown.rs", "let mut renews = «holds_lock»", "false")],
    },
    Variant {
        name: "unreadable-history",
        harm: Harm::Availability,
        rule: "X14",
        fault: "an unreadable timeline history counts as identical",
        changes: &[change("decide/divergence/rewind.rs", "return «Verdict::Inconclusive»", "Verdict::NotNeed")],
    },
    Variant {
        name: "divergence-of-a-standby",
        harm: Harm::Availability,
        rule: "rewind",
        fault: "a diverged standby counts as not diverged",
        changes: &[change("decide/divergence/rewind.rs", "facts.local_lsn > left.lsn", "false")],
    },
    Variant {
        name: "divergence-of-a-primary",
        harm: Harm::Availability,
        rule: "rewind",
        fault: "a diverged former primary counts as not diverged",
        changes: &[change("decide/divergence/rewind.rs", "facts.local_lsn >= left.lsn || facts.checkpoint_end != Some(left.lsn)", "false")],
    },
    Variant {
        name: "rewind-before-the-checkpoint",
        harm: Harm::Safety,
        rule: "rewind",
        fault: "a node rewinds from a leader that has not finished its checkpoint",
        changes: &[change("decide/divergence/rewind.rs", "!checkpointed && !source.remote", "false")],
    },
    Variant {
        name: "schedule-without-a-timer",
        harm: Harm::Availability,
        rule: "X15",
        fault: "a scheduled switchover waits for the next cycle instead of its scheduled time",
        changes: &[change("decide/operator/requests.rs", "c.wake_at(c.now.moment + wait)", "()")],
    },
    Variant {
        name: "duty-during-a-rebuild",
        harm: Harm::Availability,
        rule: "X16",
        fault: "a synchronous standby is reinitialized while commits wait for it",
        changes: &[change("driver/jobs/confirm.rs", "self.leave_sync_duty(Data::Discarded).await", "()")],
    },
    Variant {
        name: "late-member-key",
        harm: Harm::Availability,
        rule: "X17",
        fault: "a change of state or role is not published until the next cycle",
        changes: &[change("driver/publish.rs", "self.publish();\n        «self.touch_member().await»", "true")],
    },
    Variant {
        name: "forgotten-slots",
        harm: Harm::Safety,
        rule: "X18",
        fault: "a new leader forgets the slots that its predecessor kept for absent members",
        changes: &[change("decide/slots/status.rs", "state.retain_slots_seen.entry(name.clone()).or_insert(now);", "")],
    },
    Variant {
        name: "failed-stop",
        harm: Harm::Safety,
        rule: "X19",
        fault: "a server that could not be stopped counts as stopped, and the lock is released",
        changes: &[change(
            "driver/step_down/executor.rs",
            "_ => «Event::StopFailed»",
            "Event::Exited(Fenced::by_event(StopEvent::BackendsGone), None)",
        )],
    },
    Variant {
        name: "failed-stop-of-a-switchover",
        harm: Harm::Safety,
        rule: "X19",
        fault: "a switchover releases the lock although the server could not be stopped",
        changes: &[change(
            "driver/step_down/machine.rs",
            "(StepDown::Failed, «Vec::new()»)",
            "vec![release(Fenced::by_event(crate::ports::StopEvent::BackendsGone), None, policy)]",
        )],
    },
    // ---- failsafe mode -----------------------------------------------------------------------------------------------
    Variant {
        name: "word-outlives-the-lease",
        harm: Harm::CoveredBy("the fence"),
        rule: "X7",
        fault: "the leader waits for failsafe acknowledgements beyond the end of its lease",
        changes: &[change(
            "driver/failsafe.rs",
            "left.saturating_sub(FOR_THE_STOP.min(left / 4))",
            "self.settings.global.retry_timeout * 2",
        )],
    },
    Variant {
        name: "word-after-the-fence",
        harm: Harm::CoveredBy("the fence"),
        rule: "X7",
        fault: "a failsafe acknowledgement extends a lease that has already expired",
        changes: &[change("driver/failsafe.rs", "known.is_some_and(|lease| self.clock.now() >= Fence::stop_at(lease))", "false")],
    },
    Variant {
        name: "word-given-by-a-claimant",
        harm: Harm::Safety,
        rule: "X20",
        fault: "a node acknowledges a failsafe request while it acquires the lock",
        changes: &[change("types/exclusion.rs", "if «self.claims(now)» ||", "false")],
    },
    Variant {
        name: "word-broken",
        harm: Harm::Safety,
        rule: "X20",
        fault: "a node acquires the lock after it has acknowledged a failsafe request",
        changes: &[change("types/exclusion.rs", "if let Some(promise) = «self.promise(ttl, now)»", "None")],
    },
    Variant {
        name: "lock-asked-for-and-forgotten",
        harm: Harm::Safety,
        rule: "X20",
        fault: "a lock request with an unknown outcome counts as rejected",
        changes: &[change("types/exclusion.rs", "self.unsettled |= request.0 == Wanted::New", "()")],
    },
    Variant {
        name: "word-forgotten-by-a-restart",
        harm: Harm::Safety,
        rule: "X20",
        fault: "a restarted agent assumes that it has acknowledged no failsafe request",
        changes: &[change("decide/election/race.rs", "failsafe::may_have_promised(c, reports, stepped_down)", "false")],
    },
    Variant {
        name: "unknown-node-races",
        harm: Harm::Safety,
        rule: "failsafe",
        fault: "a node that is not in `/failsafe` acquires the lock",
        changes: &[change("decide/election/eligibility.rs", "failsafe::keeps_out(self.view, &node.name)", "false")],
    },
    // ---- synchronous modes -------------------------------------------------------------------------------------------
    Variant {
        name: "proofs-survive-a-change",
        harm: Harm::Safety,
        rule: "X4",
        fault: "in quorum mode standbys stay proven when `synchronous_standby_names` changes",
        changes: &[change(
            "decide/state/sync_proof.rs",
            "_ => «Names::default()»,\n            };",
            "if same_mode { self.proven.intersection(&named) } else { Names::default() }",
        )],
    },
    Variant {
        name: "sync-key-names-the-old-leader",
        harm: Harm::Safety,
        rule: "X5",
        fault: "in quorum mode `/sync` still names the old leader when the new one is promoted",
        changes: &[change(
            "decide/sync/promotion.rs",
            "SyncRecord { leader: Some(me.clone()), standbys: voters_with(me, leader, stored).sorted(), quorum: stored.quorum }",
            "stored.clone()",
        )],
    },
    Variant {
        name: "sync-key-keeps-its-standbys",
        harm: Harm::Safety,
        rule: "promotion",
        fault: "with named standbys a node is promoted before it has written `/sync`",
        changes: &[change(
            "decide/sync/mod.rs",
            "write_key(c, &record, expected.as_ref())?.is_none()",
            "mode == SyncMode::Quorum && write_key(c, &record, expected.as_ref())?.is_none()",
        )],
    },
    Variant {
        name: "quorum-listing-is-proof",
        harm: Harm::Safety,
        rule: "X6",
        fault: "a standby that quorum mode left in `/sync` counts as proven",
        changes: &[change("decide/state/sync_proof.rs", "&& «self.quorum == 0» &&", "true")],
    },
    Variant {
        name: "verdict-on-an-older-sync-key",
        harm: Harm::Safety,
        rule: "X21",
        fault: "a node is promoted although `/sync` has changed since its election",
        changes: &[change("decide/role/unlocked.rs", "c.view.sync.revision != elected_by", "false")],
    },
    Variant {
        name: "stale-premises",
        harm: Harm::Safety,
        rule: "X21",
        fault: "a delayed lock request promotes although `/history`, `/status` or `/failsafe` changed",
        changes: &[change("decide/role/unlocked.rs", "Premises::of(c) != premises", "false")],
    },
    Variant {
        name: "sync-key-of-another",
        harm: Harm::Safety,
        rule: "X21",
        fault: "a primary acquires a free lock although `/sync` names another leader",
        changes: &[change("decide/election/incumbent.rs", "let successor = «successor(c)?»", "None")],
    },
    Variant {
        name: "commits-in-memory",
        harm: Harm::Safety,
        rule: "X24",
        fault: "a node acquires the lock before it has flushed the WAL that it received",
        changes: &[change("decide/role/unlocked.rs", "c.cfg.synchronous_mode != SyncMode::Off && in_memory", "false")],
    },
    Variant {
        name: "followed-before-compared",
        harm: Harm::Safety,
        rule: "X25",
        fault: "a standby follows a leader whose timeline is not newer than its own before it compares histories",
        changes: &[change("decide/role/replica.rs", "compare_before_following(c, &plan)?", "None::<String>")],
    },
    Variant {
        name: "vote-before-the-replay",
        harm: Harm::Safety,
        rule: "X26",
        fault: "a restarted standby votes before it has replayed its local WAL",
        changes: &[change("driver/handle.rs", "!standby.replays_own_log", "true")],
    },
    Variant {
        name: "listed-for-lost-data",
        harm: Harm::Safety,
        rule: "X27",
        fault: "a node that was cloned again after losing its data is elected by its former `/sync` entry",
        changes: &[change("decide/election/race.rs", "!c.state.replication.sync_applies", "false")],
    },
    Variant {
        name: "timeline-given-twice",
        harm: Harm::Availability,
        rule: "X28",
        fault: "a new timeline gets an ID that another node has used",
        changes: &[change("decide/election/history.rs", "let taken = «taken_timeline(c)»;", "taken_timeline(c).filter(|_| false)")],
    },
    Variant {
        name: "write-under-way",
        harm: Harm::Safety,
        rule: "X22",
        fault: "the leader relies on `/sync` while an earlier write to it may still be in flight",
        changes: &[change("decide/sync/mod.rs", "if «c.state.sync.confirmed || pass.record.leader.is_none()»", "true")],
    },
    Variant {
        name: "early-barrier",
        harm: Harm::Safety,
        rule: "X23",
        fault: "the barrier is taken before commits wait for the new standbys",
        changes: &[change("decide/state/sync_proof.rs", "proof.barrier.is_none() && «sample.settled»", "true")],
    },
    Variant {
        name: "no-barrier",
        harm: Harm::Safety,
        rule: "synchronous set",
        fault: "a standby counts as proven regardless of its WAL position",
        changes: &[change("decide/state/sync_proof.rs", "if «position >= barrier»", "position >= barrier || !position.is_zero()")],
    },
    Variant {
        name: "listed-before-it-is-proven",
        harm: Harm::Safety,
        rule: "synchronous set",
        fault: "a standby enters `/sync` as soon as it streams",
        changes: &[
            change("decide/sync/on_mode.rs", "!confirmed.is_empty() && *confirmed != listed", "!active.is_empty() && *active != listed"),
            change("decide/sync/on_mode.rs", "standbys: «confirmed.clone()», before: None", "active.clone()"),
        ],
    },
    Variant {
        name: "names-before-the-sync-key",
        harm: Harm::Safety,
        rule: "synchronous set",
        fault: "a lost standby leaves `synchronous_standby_names` before it leaves `/sync`",
        changes: &[change("decide/sync/on_mode.rs", "!listed.is_subset(confirmed)", "false")],
    },
    Variant {
        name: "fewer-votes-without-proof",
        harm: Harm::Safety,
        rule: "synchronous set",
        fault: "the quorum is lowered before enough voters are proven",
        changes: &[change("decide/sync/quorum.rs", "unproven.len() <= wanted_quorum", "true")],
    },
    Variant {
        name: "quorum-order-swapped",
        harm: Harm::Safety,
        rule: "synchronous set",
        fault: "commits wait for fewer standbys before elections require more votes",
        changes: &[change("decide/sync/quorum.rs", "number > 0 && voting + acknowledging > common", "true")],
    },
    Variant {
        name: "promotion-before-commits-wait",
        harm: Harm::Safety,
        rule: "promotion",
        fault: "a node is promoted although `synchronous_standby_names` could not be set",
        changes: &[change("decide/sync/mod.rs", "c.state.sync.decides_names |= done;\n    «Ok(prepared(done))»", "Ok(prepared(true))")],
    },
    // ---- orphans, rollbacks and torn observations ----------------------------------------------------------------------
    Variant {
        name: "orphans-survive",
        harm: Harm::Safety,
        rule: "X29",
        fault: "a missing postmaster counts as proof that no process can commit",
        changes: &[change(
            "driver/fenced.rs",
            "self.postgres.kill_orphans(Deadline::after(KILL_ORPHANS)).await",
            "!server.postmaster.is_running()",
        )],
    },
    Variant {
        name: "inherited-lock-is-trusted",
        harm: Harm::Safety,
        rule: "X30",
        fault: "a standby is promoted by a lock that it did not win",
        changes: &[change("decide/election/inherited.rs", "c.state.lock.is_verified || c.paused()", "true")],
    },
    Variant {
        name: "election-during-a-forgotten-lease",
        harm: Harm::Safety,
        rule: "X30",
        fault: "a standby acquires the lock in a wiped store while the former lease is still valid",
        changes: &[change("decide/election/backoff.rs", "rollback::former_lease_may_run(c)", "false")],
    },
    Variant {
        name: "restored-sync-key-elects",
        harm: Harm::Safety,
        rule: "X30",
        fault: "an election relies on a restored `/sync`",
        changes: &[change("decide/election/facts.rs", "self.request.leader.is_none()", "false")],
    },
    Variant {
        name: "divergence-is-not-confirmed",
        harm: Harm::Safety,
        rule: "X32",
        fault: "data is discarded without a second comparison",
        changes: &[change("driver/jobs/confirm.rs", "repair.is_justified_by(&facts, self.witness)", "true")],
    },
    // ---- planned stops and cluster operations --------------------------------------------------------------------------
    Variant {
        name: "resumed-primary-waits-for-no-standby",
        harm: Harm::Safety,
        rule: "SAF27",
        fault: "a resumed primary does not wait for the standbys in `/sync`",
        changes: &[change("decide/lifecycle/resume.rs", "!sync::prepare_restart(c)?", "false")],
    },
    Variant {
        name: "clean-primary-starts-in-recovery",
        harm: Harm::Safety,
        rule: "SAF27",
        fault: "a primary that stopped cleanly under its lease starts in recovery",
        changes: &[change("decide/lifecycle/resume.rs", "!is_stopped_primary(c)", "true")],
    },
    Variant {
        name: "rules-run-during-a-cutover",
        harm: Harm::Safety,
        rule: "SAF25",
        fault: "the HA rules continue between the stop and the outcome of an operation",
        changes: &[change("types/operation.rs", "(Phase::Stopping..=Phase::Committed).contains(&operation.phase)", "false")],
    },
    // ---- proofs that end a wait ------------------------------------------------------------------------------------
    Variant {
        name: "exit-denies-a-promise",
        harm: Harm::FakedProof("failsafe_promise_survives_partition_and_agent_restart"),
        rule: "proof",
        fault: "an exiting agent records that it has made no failsafe promise",
        changes: &[change("driver/failsafe.rs", "self.promise().is_none()", "true")],
    },
    Variant {
        name: "silent-member-has-stopped",
        harm: Harm::FakedProof("failsafe_promise_survives_partition_and_agent_restart"),
        rule: "proof",
        fault: "a restarted agent takes a silent leader for stopped",
        changes: &[change("decide/failsafe/mod.rs", "c.state.cluster.stopped_members.contains(name)", "true")],
    },
    Variant {
        name: "promise-discharged-early",
        harm: Harm::FakedProof("failsafe_promise_survives_partition_and_agent_restart"),
        rule: "proof",
        fault: "a free lock ends a failsafe promise",
        changes: &[change("decide/failsafe/mod.rs", "has_stopped(view, &leader.name)", "view.is_unlocked()")],
    },
    Variant {
        name: "lag-bars-synchronous",
        harm: Harm::Availability,
        rule: "election",
        fault: "the default lag limit bars a synchronous standby",
        changes: &[change("decide/election/eligibility.rs", "self.is_exempt_from_lag_limit(node)", "false")],
    },
    Variant {
        name: "lag-without-sync",
        harm: Harm::FakedProof("lag_limit_applies_when_asynchronous_or_configured"),
        rule: "proof",
        fault: "the default lag limit is lifted without `/sync`",
        changes: &[change("decide/election/eligibility.rs", "self.is_exempt_from_lag_limit(node)", "true")],
    },
    Variant {
        name: "cut-off-rival-ignored",
        harm: Harm::FakedProof("standby_fetches_wal_from_member_without_store_access"),
        rule: "proof",
        fault: "any standby ignores the WAL of a member without the store",
        changes: &[change("decide/election/elect.rs", "if «has_every_commit» &&", "true")],
    },
    Variant {
        name: "barred-voter-always-votes",
        harm: Harm::FakedProof("ineligible_standby_still_votes_with_its_position"),
        rule: "proof",
        fault: "a standby that cannot lead votes for one that is behind it",
        changes: &[change(
            "decide/election/votes.rs",
            "&& «self.votes_for(voter, node)» {",
            "self.votes_for(voter, node) || voter.has(crate::decide::state::reason::Reason::Watchdog)",
        )],
    },
    Variant {
        name: "absent-standby-not-awaited",
        harm: Harm::FakedProof("last_strict_standby_takes_over_after_reboot"),
        rule: "proof",
        fault: "commits do not wait for a stopped standby that stays listed",
        changes: &[change("decide/sync/strict.rs", "sync_names::all_of(&listed)", "String::new()")],
    },
    Variant {
        name: "gone-voters-stay-listed",
        harm: Harm::FakedProof("new_primary_does_not_wait_for_absent_voters"),
        rule: "proof",
        fault: "a primary that starts without voters leaves them in `/sync`",
        changes: &[change(
            "decide/sync/promotion.rs",
            "..«SyncRecord::default()» }, names: nobody",
            "SyncRecord { standbys: former.sorted(), ..SyncRecord::default() }",
        )],
    },
    Variant {
        name: "certified-without-checkpoint",
        harm: Harm::FakedProof("clean_shutdown_makes_asynchronous_standby_eligible"),
        rule: "proof",
        fault: "an exiting primary lists a standby that lacks its shutdown checkpoint",
        changes: &[change("decide/operator/switchover.rs", "report.replayed >= Some(end)", "true")],
    },
];
