# Prometheus alert rules for Quorate. They assume that the scrape job is named `quorate`, that the scrape interval is at most 30 s, and that
# each cluster has its own `scope` within its `namespace`. Outside Kubernetes that label is absent. Every aggregation and match must keep
# both. After a change, run `promtool test rules alerts.test.yml`.
groups:
- name: quorate
  rules:
  # A member reports its last known role while PostgreSQL is down, so the role alone proves nothing.
  - alert: NoLeader
    expr: max by (namespace, scope) ((patroni_primary + patroni_standby_leader) * patroni_postgres_running) == 0
    for: 1m
    labels: {severity: critical}
    annotations: {summary: "{{ $labels.scope }} has no running leader"}

  # Members are scraped at different times, so a switchover can look like two primaries for one scrape interval.
  - alert: TwoPrimaries
    expr: sum by (namespace, scope) (max by (namespace, scope, name) (patroni_primary * patroni_postgres_running)) > 1
    for: 45s
    labels: {severity: critical}
    annotations: {summary: "{{ $labels.scope }} has {{ $value }} running primaries"}

  # Aggregated, because the gap outlasts a change of leader. A gap that shows only in the repository's catalogue is only a finding.
  - alert: ArchiveGap
    expr: max by (namespace, scope) (quorate_archive_gap or quorate_check_findings{code="archive.gap"}) > 0
    labels: {severity: critical}
    annotations: {summary: "the WAL archive of {{ $labels.scope }} has a gap: take a new backup"}

  - alert: LogicalSlotLost
    expr: max by (namespace, scope) (quorate_logical_slots_lost) > 0
    for: 1m
    labels: {severity: critical}
    annotations: {summary: "the primary of {{ $labels.scope }} has lost a logical slot"}

  - alert: CertificateExpired
    expr: quorate_certificate_expiry_timestamp_seconds <= time()
    labels: {severity: critical}
    annotations: {summary: "{{ $labels.file }} on {{ $labels.name }} of {{ $labels.scope }} has expired: replace it and reload"}

  # The same notice as `quoratectl check` gives: 30 days, or a quarter of a shorter lifetime.
  - alert: CertificateExpiring
    expr: |
      quorate_certificate_expiry_timestamp_seconds - time() > 0
      < clamp_max((quorate_certificate_expiry_timestamp_seconds - quorate_certificate_start_timestamp_seconds) / 4, 30 * 86400)
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.file }} on {{ $labels.name }} of {{ $labels.scope }} expires in {{ $value | humanizeDuration }}"}

  # Every agent reports the findings of the whole cluster. The excluded codes have alerts of their own.
  - alert: CheckCritical
    expr: |
      max by (namespace, scope, code, member) (
        quorate_check_findings{severity="critical", code!~"cluster.paused|failover.none|leader.none|certificate.expiry|archive.gap"}
      ) > 0
    for: 5m
    labels: {severity: critical}
    annotations: {summary: "{{ $labels.code }} on {{ or $labels.member $labels.scope }}: run `quoratectl check {{ $labels.scope }}`"}

  - alert: CheckWarning
    expr: |
      max by (namespace, scope, code, member) (
        quorate_check_findings{
          severity="warning", code!~"restart.pending|fencing.none|certificate.expiry|replication.missing_wal|backup.failed|backup.overdue"
        }
      ) > 0
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.code }} on {{ or $labels.member $labels.scope }}: run `quoratectl check {{ $labels.scope }}`"}

  # The metric is 0 until the first check has ended.
  - alert: CheckStale
    expr: time() - quorate_check_timestamp_seconds > 300
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.name }} of {{ $labels.scope }} does not complete its cluster check"}

  # The agent retries a due backup after 1, 2, 4 and 8 minutes.
  - alert: BackupFailed
    expr: max by (namespace, scope) (quorate_backup_failed) == 1
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "the last backup of {{ $labels.scope }} has failed: run `quoratectl check {{ $labels.scope }}`"}

  - alert: BackupOverdue
    expr: max by (namespace, scope) (quorate_backup_overdue) == 1
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "a backup of {{ $labels.scope }} is overdue: run `quoratectl check {{ $labels.scope }}`"}

  - alert: ArchivePending
    expr: max by (namespace, scope) (quorate_archive_pending_files) > 0
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "{{ $value }} WAL files from a former primary of {{ $labels.scope }} are not archived"}

  # A new replica needs some time to copy its slots.
  - alert: LogicalSlotUnusable
    expr: quorate_logical_slots_unusable > 0
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "a failover to {{ $labels.name }} of {{ $labels.scope }} would lose a logical slot"}

  - alert: MissingWal
    expr: quorate_missing_wal == 1
    for: 1m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.name }} of {{ $labels.scope }} cannot catch up: reinitialize it"}

  # A new primary commits alone until its first standby has connected.
  - alert: CommitsAlone
    expr: max by (namespace, scope) (quorate_commits_alone) == 1
    for: 15s
    labels: {severity: warning}
    annotations: {summary: "the primary of {{ $labels.scope }} has no synchronous standby: new commits are on one disk"}

  # Aggregated, so that a change of leader does not restart the timer.
  - alert: NoEligibleSuccessor
    expr: max by (namespace, scope) (quorate_eligible_successors unless patroni_is_paused == 1) == 0
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "no member of {{ $labels.scope }} could take over from the leader"}

  # The agent disarms fencing in maintenance mode, and by default also while no other member may be promoted.
  - alert: Unfenced
    expr: |
      max without (method) (quorate_fencing_armed) == 0
      and patroni_primary * patroni_postgres_running == 1
      unless patroni_is_paused == 1
      unless quorate_eligible_successors == 0
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "primary {{ $labels.name }} of {{ $labels.scope }} has no armed lease guard or watchdog"}

  - alert: FailsafeActive
    expr: max by (namespace, scope) (patroni_failsafe_mode_is_active) == 1
    for: 1m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.scope }} runs in failsafe mode: the loss of any member demotes the primary"}

  # The usual margin depends on `ttl` and `loop_wait`, so the threshold is half of its median, and at least 1 s. The first term catches a new
  # minimum between two scrapes.
  - alert: LowLeaseMargin
    expr: |
      (
        (quorate_lease_margin_min_seconds < quorate_lease_margin_min_seconds offset 5m)
          < clamp_min(quantile_over_time(0.5, quorate_lease_margin_seconds[1h]) / 2, 1)
        or min_over_time(quorate_lease_margin_seconds[5m])
          < clamp_min(quantile_over_time(0.5, quorate_lease_margin_seconds[1h]) / 2, 1)
      )
      unless patroni_is_paused == 1
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.name }} of {{ $labels.scope }} renewed its lock only {{ $value | humanizeDuration }} before fencing"}

  - alert: AgentDown
    expr: up{job="quorate"} == 0
    for: 1m
    labels: {severity: warning}
    annotations: {summary: "the agent at {{ $labels.instance }} is unreachable"}

  - alert: PostgresDown
    expr: patroni_postgres_running == 0
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "PostgreSQL on {{ $labels.name }} of {{ $labels.scope }} is not running"}

  # A standby leader may restore from an archive instead.
  - alert: NotStreaming
    expr: |
      patroni_postgres_streaming == 0
      and (patroni_replica == 1 or patroni_standby_leader == 1 and patroni_postgres_in_archive_recovery == 0)
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.name }} of {{ $labels.scope }} is not streaming"}

  # A primary reports only a location, and a standby leader only a received location. A stopped replica reports 0.
  - alert: ReplicaLags
    expr: |
      max by (namespace, scope) (patroni_xlog_location + patroni_xlog_received_location and patroni_primary + patroni_standby_leader == 1)
      - on (namespace, scope) group_right () (patroni_xlog_replayed_location > 0 and patroni_replica == 1)
      > 256e6
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.name }} of {{ $labels.scope }} is {{ $value | humanize1024 }}B behind"}

  # The metric is 0 from the start of the agent until its first contact.
  - alert: StoreSilent
    expr: time() - patroni_dcs_last_seen > 60
    for: 30s
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.name }} of {{ $labels.scope }} cannot reach the store"}

  - alert: ForgottenPause
    expr: max by (namespace, scope) (patroni_is_paused) == 1
    for: 1d
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.scope }} is in maintenance mode: automatic failover is off"}

  - alert: PendingRestart
    expr: patroni_pending_restart == 1
    for: 1d
    labels: {severity: info}
    annotations: {summary: "{{ $labels.name }} of {{ $labels.scope }} has a pending restart"}
