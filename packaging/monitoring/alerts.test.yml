# Run with `promtool test rules alerts.test.yml`. Each test has several clusters, named after their situation. A cluster that is not listed
# under `exp_alerts` must not fire.
rule_files: [alerts.yml]
evaluation_interval: 30s

tests:
- name: a cluster without a running primary or standby leader
  interval: 1m
  input_series:
  - {series: 'patroni_primary{scope="healthy", name="a"}', values: 1x10}
  - {series: 'patroni_standby_leader{scope="healthy", name="a"}', values: 0x10}
  - {series: 'patroni_postgres_running{scope="healthy", name="a"}', values: 1x10}
  - {series: 'patroni_primary{scope="healthy", name="b"}', values: 0x10}
  - {series: 'patroni_standby_leader{scope="healthy", name="b"}', values: 0x10}
  - {series: 'patroni_postgres_running{scope="healthy", name="b"}', values: 1x10}
  - {series: 'patroni_primary{scope="standby", name="a"}', values: 0x10}
  - {series: 'patroni_standby_leader{scope="standby", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="standby", name="a"}', values: 1x10}
  - {series: 'patroni_primary{scope="failover", name="a"}', values: 1 0 1x8}
  - {series: 'patroni_standby_leader{scope="failover", name="a"}', values: 0x10}
  - {series: 'patroni_postgres_running{scope="failover", name="a"}', values: 1x10}
  - {series: 'patroni_primary{scope="leaderless", name="a"}', values: 0x10}
  - {series: 'patroni_standby_leader{scope="leaderless", name="a"}', values: 0x10}
  - {series: 'patroni_postgres_running{scope="leaderless", name="a"}', values: 1x10}
  - {series: 'patroni_primary{scope="leaderless", name="b"}', values: 0x10}
  - {series: 'patroni_standby_leader{scope="leaderless", name="b"}', values: 0x10}
  - {series: 'patroni_postgres_running{scope="leaderless", name="b"}', values: 1x10}
  - {series: 'patroni_primary{scope="paused-and-stopped", name="a"}', values: 1x10}
  - {series: 'patroni_standby_leader{scope="paused-and-stopped", name="a"}', values: 0x10}
  - {series: 'patroni_postgres_running{scope="paused-and-stopped", name="a"}', values: 0x10}
  - {series: 'patroni_is_paused{scope="paused-and-stopped", name="a"}', values: 1x10}
  alert_rule_test:
  - {eval_time: 30s, alertname: NoLeader, exp_alerts: []}
  - eval_time: 2m
    alertname: NoLeader
    exp_alerts:
    - exp_labels: {severity: critical, scope: leaderless}
      exp_annotations: {summary: "leaderless has no running leader"}
    - exp_labels: {severity: critical, scope: paused-and-stopped}
      exp_annotations: {summary: "paused-and-stopped has no running leader"}

- name: two running primaries in one cluster
  interval: 30s
  input_series:
  - {series: 'patroni_primary{scope="healthy", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="healthy", name="a"}', values: 1x10}
  - {series: 'patroni_primary{scope="healthy", name="b"}', values: 0x10}
  - {series: 'patroni_postgres_running{scope="healthy", name="b"}', values: 1x10}
  - {series: 'patroni_primary{scope="switchover", name="a"}', values: 1 1 0x8}
  - {series: 'patroni_postgres_running{scope="switchover", name="a"}', values: 1x10}
  - {series: 'patroni_primary{scope="switchover", name="b"}', values: 0 1x9}
  - {series: 'patroni_postgres_running{scope="switchover", name="b"}', values: 1x10}
  - {series: 'patroni_primary{scope="former-primary-stopped", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="former-primary-stopped", name="a"}', values: 0x10}
  - {series: 'patroni_primary{scope="former-primary-stopped", name="b"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="former-primary-stopped", name="b"}', values: 1x10}
  - {series: 'patroni_primary{scope="scraped-twice", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="scraped-twice", name="a"}', values: 1x10}
  - {series: 'patroni_primary{scope="scraped-twice", name="a", job="other"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="scraped-twice", name="a", job="other"}', values: 1x10}
  - {series: 'patroni_primary{scope="split", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="split", name="a"}', values: 1x10}
  - {series: 'patroni_primary{scope="split", name="b"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="split", name="b"}', values: 1x10}
  - {series: 'patroni_primary{scope="split-while-paused", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="split-while-paused", name="a"}', values: 1x10}
  - {series: 'patroni_is_paused{scope="split-while-paused", name="a"}', values: 1x10}
  - {series: 'patroni_primary{scope="split-while-paused", name="b"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="split-while-paused", name="b"}', values: 1x10}
  - {series: 'patroni_is_paused{scope="split-while-paused", name="b"}', values: 1x10}
  alert_rule_test:
  - {eval_time: 30s, alertname: TwoPrimaries, exp_alerts: []}
  - eval_time: 1m
    alertname: TwoPrimaries
    exp_alerts:
    - exp_labels: {severity: critical, scope: split}
      exp_annotations: {summary: "split has 2 running primaries"}
    - exp_labels: {severity: critical, scope: split-while-paused}
      exp_annotations: {summary: "split-while-paused has 2 running primaries"}

- name: a leader without a successor
  interval: 1m
  input_series:
  - {series: 'quorate_eligible_successors{scope="healthy", name="a"}', values: 2x10}
  - {series: 'patroni_is_paused{scope="healthy", name="a"}', values: 0x10}
  - {series: 'quorate_eligible_successors{scope="replica-restarts", name="a"}', values: 0 0 0 1x7}
  - {series: 'quorate_eligible_successors{scope="paused", name="a"}', values: 0x10}
  - {series: 'patroni_is_paused{scope="paused", name="a"}', values: 1x10}
  - {series: 'quorate_eligible_successors{scope="stranded", name="a"}', values: 0x10}
  - {series: 'patroni_is_paused{scope="stranded", name="a"}', values: 0x10}
  - {series: 'quorate_eligible_successors{scope="leader-changes", name="a"}', values: 0 0 0 stale}
  - {series: 'quorate_eligible_successors{scope="leader-changes", name="b"}', values: _ _ _ 0x7}
  - {series: 'quorate_eligible_successors{scope="standby", name="a"}', values: 0x10}
  - {series: 'patroni_standby_leader{scope="standby", name="a"}', values: 1x10}
  alert_rule_test:
  - {eval_time: 4m, alertname: NoEligibleSuccessor, exp_alerts: []}
  - eval_time: 5m
    alertname: NoEligibleSuccessor
    exp_alerts:
    - exp_labels: {severity: warning, scope: stranded}
      exp_annotations: {summary: "no member of stranded could take over from the leader"}
    - exp_labels: {severity: warning, scope: leader-changes}
      exp_annotations: {summary: "no member of leader-changes could take over from the leader"}
    - exp_labels: {severity: warning, scope: standby}
      exp_annotations: {summary: "no member of standby could take over from the leader"}

- name: a primary without a synchronous standby
  interval: 15s
  input_series:
  - {series: 'quorate_commits_alone{scope="healthy", name="a"}', values: 0x8}
  - {series: 'quorate_commits_alone{scope="promoted", name="b"}', values: 1 0x7}
  - {series: 'quorate_commits_alone{scope="alone", name="a"}', values: 1x8}
  - {series: 'quorate_commits_alone{scope="alone", name="b"}', values: 0x8}
  alert_rule_test:
  - {eval_time: 0s, alertname: CommitsAlone, exp_alerts: []}
  - eval_time: 1m
    alertname: CommitsAlone
    exp_alerts:
    - exp_labels: {severity: warning, scope: alone}
      exp_annotations: {summary: "the primary of alone has no synchronous standby: new commits are on one disk"}

- name: a primary with neither lease guard nor watchdog
  interval: 1m
  input_series:
  - {series: 'quorate_fencing_armed{scope="guarded", name="a", method="lease_guard"}', values: 1x10}
  - {series: 'quorate_fencing_armed{scope="guarded", name="a", method="watchdog"}', values: 0x10}
  - {series: 'patroni_primary{scope="guarded", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="guarded", name="a"}', values: 1x10}
  - {series: 'quorate_fencing_armed{scope="guarded", name="b", method="lease_guard"}', values: 0x10}
  - {series: 'quorate_fencing_armed{scope="guarded", name="b", method="watchdog"}', values: 0x10}
  - {series: 'patroni_primary{scope="guarded", name="b"}', values: 0x10}
  - {series: 'patroni_postgres_running{scope="guarded", name="b"}', values: 1x10}
  - {series: 'quorate_fencing_armed{scope="watchdog", name="a", method="lease_guard"}', values: 0x10}
  - {series: 'quorate_fencing_armed{scope="watchdog", name="a", method="watchdog"}', values: 1x10}
  - {series: 'patroni_primary{scope="watchdog", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="watchdog", name="a"}', values: 1x10}
  - {series: 'quorate_fencing_armed{scope="standby", name="a", method="lease_guard"}', values: 0x10}
  - {series: 'quorate_fencing_armed{scope="standby", name="a", method="watchdog"}', values: 0x10}
  - {series: 'patroni_primary{scope="standby", name="a"}', values: 0x10}
  - {series: 'patroni_postgres_running{scope="standby", name="a"}', values: 1x10}
  - {series: 'patroni_standby_leader{scope="standby", name="a"}', values: 1x10}
  - {series: 'quorate_fencing_armed{scope="paused", name="a", method="lease_guard"}', values: 0x10}
  - {series: 'quorate_fencing_armed{scope="paused", name="a", method="watchdog"}', values: 0x10}
  - {series: 'patroni_primary{scope="paused", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="paused", name="a"}', values: 1x10}
  - {series: 'patroni_is_paused{scope="paused", name="a"}', values: 1x10}
  - {series: 'quorate_fencing_armed{scope="stopped", name="a", method="lease_guard"}', values: 0x10}
  - {series: 'quorate_fencing_armed{scope="stopped", name="a", method="watchdog"}', values: 0x10}
  - {series: 'patroni_primary{scope="stopped", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="stopped", name="a"}', values: 0x10}
  - {series: 'quorate_fencing_armed{scope="alone", name="a", method="lease_guard"}', values: 0x10}
  - {series: 'quorate_fencing_armed{scope="alone", name="a", method="watchdog"}', values: 0x10}
  - {series: 'patroni_primary{scope="alone", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="alone", name="a"}', values: 1x10}
  - {series: 'quorate_eligible_successors{scope="alone", name="a"}', values: 0x10}
  - {series: 'quorate_fencing_armed{scope="unfenced", name="a", method="lease_guard"}', values: 0x10}
  - {series: 'quorate_fencing_armed{scope="unfenced", name="a", method="watchdog"}', values: 0x10}
  - {series: 'patroni_primary{scope="unfenced", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="unfenced", name="a"}', values: 1x10}
  - {series: 'quorate_eligible_successors{scope="unfenced", name="a"}', values: 1x10}
  - {series: 'patroni_is_paused{scope="unfenced", name="a"}', values: 0x10}
  - {series: 'quorate_fencing_armed{scope="without-the-lock", name="a", method="lease_guard"}', values: 0x10}
  - {series: 'quorate_fencing_armed{scope="without-the-lock", name="a", method="watchdog"}', values: 0x10}
  - {series: 'patroni_primary{scope="without-the-lock", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="without-the-lock", name="a"}', values: 1x10}
  alert_rule_test:
  - {eval_time: 4m, alertname: Unfenced, exp_alerts: []}
  - eval_time: 5m
    alertname: Unfenced
    exp_alerts:
    - exp_labels: {severity: warning, scope: unfenced, name: a}
      exp_annotations: {summary: "primary a of unfenced has no armed lease guard or watchdog"}
    - exp_labels: {severity: warning, scope: without-the-lock, name: a}
      exp_annotations: {summary: "primary a of without-the-lock has no armed lease guard or watchdog"}

- name: failsafe mode gives one alert per cluster
  interval: 1m
  input_series:
  - {series: 'patroni_failsafe_mode_is_active{scope="healthy", name="a"}', values: 0x10}
  - {series: 'patroni_failsafe_mode_is_active{scope="brief", name="a"}', values: 1 0x9}
  - {series: 'patroni_failsafe_mode_is_active{scope="failsafe", name="a"}', values: 1x10}
  - {series: 'patroni_failsafe_mode_is_active{scope="failsafe", name="b"}', values: 1x10}
  alert_rule_test:
  - {eval_time: 30s, alertname: FailsafeActive, exp_alerts: []}
  - eval_time: 1m
    alertname: FailsafeActive
    exp_alerts:
    - exp_labels: {severity: warning, scope: failsafe}
      exp_annotations: {summary: "failsafe runs in failsafe mode: the loss of any member demotes the primary"}

- name: a lease margin far below the usual one
  interval: 1m
  input_series:
  - {series: 'quorate_lease_margin_seconds{scope="default-timings", name="a"}', values: 18x9 12 18x10}
  - {series: 'quorate_lease_margin_min_seconds{scope="default-timings", name="a"}', values: 18x9 12x11}
  - {series: 'quorate_lease_margin_seconds{scope="fast-timings", name="a"}', values: 2.9x20}
  - {series: 'quorate_lease_margin_min_seconds{scope="fast-timings", name="a"}', values: 2.5x20}
  - {series: 'quorate_lease_margin_seconds{scope="old-minimum", name="a"}', values: 18x20}
  - {series: 'quorate_lease_margin_min_seconds{scope="old-minimum", name="a"}', values: 2x20}
  - {series: 'quorate_lease_margin_seconds{scope="paused", name="a"}', values: 0.5x20}
  - {series: 'patroni_is_paused{scope="paused", name="a"}', values: 1x20}
  - {series: 'quorate_lease_margin_seconds{scope="slow-renewal", name="a"}', values: 18x9 8 18x10}
  - {series: 'quorate_lease_margin_min_seconds{scope="slow-renewal", name="a"}', values: 2x20}
  - {series: 'quorate_lease_margin_seconds{scope="between-scrapes", name="a"}', values: 18x20}
  - {series: 'quorate_lease_margin_min_seconds{scope="between-scrapes", name="a"}', values: 17x9 3x11}
  - {series: 'quorate_lease_margin_seconds{scope="always-low", name="a"}', values: 0.5x20}
  alert_rule_test:
  - eval_time: 9m
    alertname: LowLeaseMargin
    exp_alerts:
    - exp_labels: {severity: warning, scope: always-low, name: a}
      exp_annotations: {summary: "a of always-low renewed its lock only 500ms before fencing"}
  - eval_time: 12m
    alertname: LowLeaseMargin
    exp_alerts:
    - exp_labels: {severity: warning, scope: always-low, name: a}
      exp_annotations: {summary: "a of always-low renewed its lock only 500ms before fencing"}
    - exp_labels: {severity: warning, scope: slow-renewal, name: a}
      exp_annotations: {summary: "a of slow-renewal renewed its lock only 8s before fencing"}
    - exp_labels: {severity: warning, scope: between-scrapes, name: a}
      exp_annotations: {summary: "a of between-scrapes renewed its lock only 3s before fencing"}
  - eval_time: 16m
    alertname: LowLeaseMargin
    exp_alerts:
    - exp_labels: {severity: warning, scope: always-low, name: a}
      exp_annotations: {summary: "a of always-low renewed its lock only 500ms before fencing"}

- name: an agent that cannot be scraped
  interval: 1m
  input_series:
  - {series: 'up{job="quorate", instance="healthy:8008"}', values: 1x10}
  - {series: 'up{job="quorate", instance="restarted:8008"}', values: 0 1x9}
  - {series: 'up{job="quorate", instance="down:8008"}', values: 0x10}
  - {series: 'up{job="node", instance="other-job:9100"}', values: 0x10}
  alert_rule_test:
  - {eval_time: 30s, alertname: AgentDown, exp_alerts: []}
  - eval_time: 1m
    alertname: AgentDown
    exp_alerts:
    - exp_labels: {severity: warning, job: quorate, instance: "down:8008"}
      exp_annotations: {summary: "the agent at down:8008 is unreachable"}

- name: PostgreSQL that stays down
  interval: 1m
  input_series:
  - {series: 'patroni_postgres_running{scope="healthy", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_running{scope="restarted", name="a"}', values: 0 0 1x8}
  - {series: 'patroni_postgres_running{scope="down", name="a"}', values: 0x10}
  alert_rule_test:
  - {eval_time: 4m, alertname: PostgresDown, exp_alerts: []}
  - eval_time: 5m
    alertname: PostgresDown
    exp_alerts:
    - exp_labels: {severity: warning, scope: down, name: a}
      exp_annotations: {summary: "PostgreSQL on a of down is not running"}

- name: a standby without a source of WAL
  interval: 1m
  input_series:
  - {series: 'patroni_replica{scope="healthy", name="a"}', values: 0x10}
  - {series: 'patroni_standby_leader{scope="healthy", name="a"}', values: 0x10}
  - {series: 'patroni_postgres_streaming{scope="healthy", name="a"}', values: 0x10}
  - {series: 'patroni_postgres_in_archive_recovery{scope="healthy", name="a"}', values: 0x10}
  - {series: 'patroni_replica{scope="healthy", name="b"}', values: 1x10}
  - {series: 'patroni_postgres_streaming{scope="healthy", name="b"}', values: 1x10}
  - {series: 'patroni_standby_leader{scope="standby-from-archive", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_streaming{scope="standby-from-archive", name="a"}', values: 0x10}
  - {series: 'patroni_postgres_in_archive_recovery{scope="standby-from-archive", name="a"}', values: 1x10}
  - {series: 'patroni_replica{scope="detached", name="b"}', values: 1x10}
  - {series: 'patroni_postgres_streaming{scope="detached", name="b"}', values: 0x10}
  - {series: 'patroni_standby_leader{scope="standby-detached", name="a"}', values: 1x10}
  - {series: 'patroni_postgres_streaming{scope="standby-detached", name="a"}', values: 0x10}
  - {series: 'patroni_postgres_in_archive_recovery{scope="standby-detached", name="a"}', values: 0x10}
  alert_rule_test:
  - {eval_time: 4m, alertname: NotStreaming, exp_alerts: []}
  - eval_time: 5m
    alertname: NotStreaming
    exp_alerts:
    - exp_labels: {severity: warning, scope: detached, name: b}
      exp_annotations: {summary: "b of detached is not streaming"}
    - exp_labels: {severity: warning, scope: standby-detached, name: a}
      exp_annotations: {summary: "a of standby-detached is not streaming"}

- name: a replica far behind the leader of its own cluster
  interval: 1m
  input_series:
  - {series: 'patroni_primary{scope="small", name="a"}', values: 1x10}
  - {series: 'patroni_standby_leader{scope="small", name="a"}', values: 0x10}
  - {series: 'patroni_xlog_location{scope="small", name="a"}', values: 5000x10}
  - {series: 'patroni_xlog_received_location{scope="small", name="a"}', values: 0x10}
  - {series: 'patroni_replica{scope="small", name="b"}', values: 1x10}
  - {series: 'patroni_xlog_replayed_location{scope="small", name="b"}', values: 4000x10}
  - {series: 'patroni_primary{scope="lagging", name="a"}', values: 1x10}
  - {series: 'patroni_standby_leader{scope="lagging", name="a"}', values: 0x10}
  - {series: 'patroni_xlog_location{scope="lagging", name="a"}', values: 2147483648x10}
  - {series: 'patroni_xlog_received_location{scope="lagging", name="a"}', values: 0x10}
  - {series: 'patroni_replica{scope="lagging", name="b"}', values: 1x10}
  - {series: 'patroni_xlog_replayed_location{scope="lagging", name="b"}', values: 1073741824x10}
  - {series: 'patroni_replica{scope="lagging", name="current"}', values: 1x10}
  - {series: 'patroni_xlog_replayed_location{scope="lagging", name="current"}', values: 2147483648x10}
  - {series: 'patroni_replica{scope="lagging", name="stopped"}', values: 1x10}
  - {series: 'patroni_xlog_replayed_location{scope="lagging", name="stopped"}', values: 0x10}
  - {series: 'patroni_primary{scope="standby", name="a"}', values: 0x10}
  - {series: 'patroni_standby_leader{scope="standby", name="a"}', values: 1x10}
  - {series: 'patroni_xlog_location{scope="standby", name="a"}', values: 0x10}
  - {series: 'patroni_xlog_received_location{scope="standby", name="a"}', values: 2147483648x10}
  - {series: 'patroni_replica{scope="standby", name="a"}', values: 0x10}
  - {series: 'patroni_xlog_replayed_location{scope="standby", name="a"}', values: 1073741824x10}
  - {series: 'patroni_replica{scope="standby", name="b"}', values: 1x10}
  - {series: 'patroni_xlog_replayed_location{scope="standby", name="b"}', values: 1073741824x10}
  alert_rule_test:
  - {eval_time: 4m, alertname: ReplicaLags, exp_alerts: []}
  - eval_time: 5m
    alertname: ReplicaLags
    exp_alerts:
    - exp_labels: {severity: warning, scope: lagging, name: b}
      exp_annotations: {summary: "b of lagging is 1GiB behind"}
    - exp_labels: {severity: warning, scope: standby, name: b}
      exp_annotations: {summary: "b of standby is 1GiB behind"}

- name: an agent without contact to the store
  interval: 1m
  input_series:
  - {series: 'patroni_dcs_last_seen{scope="healthy", name="a"}', values: 0+60x10}
  - {series: 'patroni_dcs_last_seen{scope="starting", name="a"}', values: _ _ _ _ _ 0 360+60x4}
  - {series: 'patroni_dcs_last_seen{scope="silent", name="a"}', values: 0 60x9}
  alert_rule_test:
  - {eval_time: 2m, alertname: StoreSilent, exp_alerts: []}
  - eval_time: 5m
    alertname: StoreSilent
    exp_alerts:
    - exp_labels: {severity: warning, scope: silent, name: a}
      exp_annotations: {summary: "a of silent cannot reach the store"}

- name: maintenance mode for a day gives one alert per cluster
  interval: 5m
  input_series:
  - {series: 'patroni_is_paused{scope="healthy", name="a"}', values: 0x300}
  - {series: 'patroni_is_paused{scope="resumed", name="a"}', values: 1x200 0x99}
  - {series: 'patroni_is_paused{scope="paused", name="a"}', values: 1x300}
  - {series: 'patroni_is_paused{scope="paused", name="b"}', values: 1x300}
  alert_rule_test:
  - {eval_time: 23h, alertname: ForgottenPause, exp_alerts: []}
  - eval_time: 24h
    alertname: ForgottenPause
    exp_alerts:
    - exp_labels: {severity: warning, scope: paused}
      exp_annotations: {summary: "paused is in maintenance mode: automatic failover is off"}

- name: a restart that is pending for a day
  interval: 5m
  input_series:
  - {series: 'patroni_pending_restart{scope="healthy", name="a"}', values: 0x300}
  - {series: 'patroni_pending_restart{scope="restarted", name="a"}', values: 1x200 0x99}
  - {series: 'patroni_pending_restart{scope="pending", name="a"}', values: 1x300}
  alert_rule_test:
  - {eval_time: 23h, alertname: PendingRestart, exp_alerts: []}
  - eval_time: 24h
    alertname: PendingRestart
    exp_alerts:
    - exp_labels: {severity: info, scope: pending, name: a}
      exp_annotations: {summary: "a of pending has a pending restart"}

- name: a gap in the archive outlasts a switchover
  interval: 1m
  input_series:
  - {series: 'quorate_archive_gap{scope="healthy", name="a"}', values: 0x10}
  - {series: 'quorate_archive_gap{scope="gap", name="a"}', values: 0 1 1 0x7}
  - {series: 'quorate_archive_gap{scope="gap", name="b"}', values: 0 0 0 1x7}
  - {series: 'quorate_check_findings{scope="gap", name="b", severity="critical", code="archive.gap"}', values: _x3 1x7}
  - {series: 'quorate_archive_gap{scope="catalogue", name="a"}', values: 0x10}
  - {series: 'quorate_check_findings{scope="catalogue", name="a", severity="critical", code="archive.gap"}', values: _ 2x9}
  - {series: 'quorate_check_findings{scope="healthy", name="a", severity="warning", code="disk.low"}', values: 1x10}
  alert_rule_test:
  - {eval_time: 10m, alertname: CheckCritical, exp_alerts: []}
  - {eval_time: 0m, alertname: ArchiveGap, exp_alerts: []}
  - eval_time: 5m
    alertname: ArchiveGap
    exp_alerts:
    - exp_labels: {severity: critical, scope: gap}
      exp_annotations: {summary: "the WAL archive of gap has a gap: take a new backup"}
    - exp_labels: {severity: critical, scope: catalogue}
      exp_annotations: {summary: "the WAL archive of catalogue has a gap: take a new backup"}

- name: a lost logical slot
  interval: 1m
  input_series:
  - {series: 'quorate_logical_slots_lost{scope="healthy", name="a"}', values: 0x10}
  - {series: 'quorate_logical_slots_lost{scope="lost", name="a"}', values: 0 2x9}
  alert_rule_test:
  - {eval_time: 1m, alertname: LogicalSlotLost, exp_alerts: []}
  - eval_time: 2m
    alertname: LogicalSlotLost
    exp_alerts:
    - exp_labels: {severity: critical, scope: lost}
      exp_annotations: {summary: "the primary of lost has lost a logical slot"}

- name: a handover of the archive that does not end
  interval: 1m
  input_series:
  - {series: 'quorate_archive_pending_files{scope="healthy", name="a"}', values: 60 30 0x18}
  - {series: 'quorate_archive_pending_files{scope="stuck", name="a"}', values: 3x20}
  alert_rule_test:
  - {eval_time: 14m, alertname: ArchivePending, exp_alerts: []}
  - eval_time: 15m
    alertname: ArchivePending
    exp_alerts:
    - exp_labels: {severity: warning, scope: stuck}
      exp_annotations: {summary: "3 WAL files from a former primary of stuck are not archived"}

- name: a replica that does not get its logical slot
  interval: 1m
  input_series:
  - {series: 'quorate_logical_slots_unusable{scope="new", name="a"}', values: 1 1 0x18}
  - {series: 'quorate_logical_slots_unusable{scope="stuck", name="a"}', values: 1x20}
  alert_rule_test:
  - {eval_time: 14m, alertname: LogicalSlotUnusable, exp_alerts: []}
  - eval_time: 15m
    alertname: LogicalSlotUnusable
    exp_alerts:
    - exp_labels: {severity: warning, scope: stuck, name: a}
      exp_annotations: {summary: "a failover to a of stuck would lose a logical slot"}

- name: a standby whose WAL is gone
  interval: 1m
  input_series:
  - {series: 'quorate_missing_wal{scope="healthy", name="a"}', values: 0x10}
  - {series: 'quorate_missing_wal{scope="stuck", name="a"}', values: 0 1x9}
  alert_rule_test:
  - {eval_time: 1m, alertname: MissingWal, exp_alerts: []}
  - eval_time: 2m
    alertname: MissingWal
    exp_alerts:
    - exp_labels: {severity: warning, scope: stuck, name: a}
      exp_annotations: {summary: "a of stuck cannot catch up: reinitialize it"}

- name: certificates get notice by their lifetime
  interval: 1m
  input_series:
  - {series: 'quorate_certificate_expiry_timestamp_seconds{scope="healthy", name="a", file="c"}', values: 2678400x10}
  - {series: 'quorate_certificate_start_timestamp_seconds{scope="healthy", name="a", file="c"}', values: -31536000x10}
  - {series: 'quorate_certificate_expiry_timestamp_seconds{scope="short-lived", name="a", file="c"}', values: 43200x10}
  - {series: 'quorate_certificate_start_timestamp_seconds{scope="short-lived", name="a", file="c"}', values: -43200x10}
  - {series: 'quorate_certificate_expiry_timestamp_seconds{scope="expiring", name="a", file="c"}', values: 259320x10}
  - {series: 'quorate_certificate_start_timestamp_seconds{scope="expiring", name="a", file="c"}', values: -31536000x10}
  - {series: 'quorate_certificate_expiry_timestamp_seconds{scope="expired", name="a", file="c"}', values: 60x10}
  - {series: 'quorate_certificate_start_timestamp_seconds{scope="expired", name="a", file="c"}', values: -31536000x10}
  alert_rule_test:
  - eval_time: 2m
    alertname: CertificateExpiring
    exp_alerts:
    - exp_labels: {severity: warning, scope: expiring, name: a, file: c}
      exp_annotations: {summary: "c on a of expiring expires in 3d 0h 0m 0s"}
  - eval_time: 2m
    alertname: CertificateExpired
    exp_alerts:
    - exp_labels: {severity: critical, scope: expired, name: a, file: c}
      exp_annotations: {summary: "c on a of expired has expired: replace it and reload"}

- name: lasting findings of the check raise one alert for all agents
  interval: 1m
  input_series:
  - {series: 'quorate_check_findings{scope="broken", name="a", severity="critical", code="store.quorum"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="broken", name="b", severity="critical", code="store.quorum"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="broken", name="a", severity="warning", code="disk.low", member="b"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="healthy", name="a", severity="info", code="check.skipped"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="paused", name="a", severity="critical", code="cluster.paused"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="brief", name="a", severity="critical", code="member.down", member="a"}', values: 1 1 stale}
  alert_rule_test:
  - eval_time: 6m
    alertname: CheckCritical
    exp_alerts:
    - exp_labels: {severity: critical, scope: broken, code: store.quorum}
      exp_annotations: {summary: "store.quorum on broken: run `quoratectl check broken`"}
  - {eval_time: 14m, alertname: CheckWarning, exp_alerts: []}
  - eval_time: 16m
    alertname: CheckWarning
    exp_alerts:
    - exp_labels: {severity: warning, scope: broken, code: disk.low, member: b}
      exp_annotations: {summary: "disk.low on b: run `quoratectl check broken`"}

- name: a check that does not complete
  interval: 1m
  input_series:
  - {series: 'quorate_check_timestamp_seconds{scope="healthy", name="a"}', values: 0+60x20}
  - {series: 'quorate_check_timestamp_seconds{scope="stuck", name="a"}', values: 60x20}
  alert_rule_test:
  - eval_time: 12m
    alertname: CheckStale
    exp_alerts:
    - exp_labels: {severity: warning, scope: stuck, name: a}
      exp_annotations: {summary: "a of stuck does not complete its cluster check"}

- name: backups that fail or are late
  interval: 1m
  input_series:
  - {series: 'quorate_backup_failed{scope="broken", name="a"}', values: 1x20}
  - {series: 'quorate_backup_failed{scope="broken", name="b"}', values: 1x20}
  - {series: 'quorate_backup_failed{scope="retried", name="a"}', values: 1x3 0x17}
  - {series: 'quorate_backup_overdue{scope="late", name="a"}', values: 1x20}
  - {series: 'quorate_backup_overdue{scope="healthy", name="a"}', values: 0x20}
  alert_rule_test:
  - eval_time: 16m
    alertname: BackupFailed
    exp_alerts:
    - exp_labels: {severity: warning, scope: broken}
      exp_annotations: {summary: "the last backup of broken has failed: run `quoratectl check broken`"}
  - eval_time: 6m
    alertname: BackupOverdue
    exp_alerts:
    - exp_labels: {severity: warning, scope: late}
      exp_annotations: {summary: "a backup of late is overdue: run `quoratectl check late`"}

- name: findings about the repository alert with either severity
  interval: 1m
  input_series:
  - {series: 'quorate_check_findings{scope="db", name="a", severity="warning", code="backup.damaged"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="warning", code="backup.repository"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="warning", code="backup.timeline"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="warning", code="backup.rehearsal"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="warning", code="backup.retention"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="warning", code="backup.expiry"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="warning", code="restore.space"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="critical", code="backup.damaged"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="critical", code="backup.repository"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="critical", code="backup.timeline"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="critical", code="backup.rehearsal"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="critical", code="backup.retention"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="critical", code="backup.expiry"}', values: 1x20}
  - {series: 'quorate_check_findings{scope="db", name="a", severity="critical", code="restore.space"}', values: 1x20}
  alert_rule_test:
  - eval_time: 16m
    alertname: CheckWarning
    exp_alerts:
    - exp_labels: {severity: warning, scope: db, code: backup.damaged}
      exp_annotations: {summary: "backup.damaged on db: run `quoratectl check db`"}
    - exp_labels: {severity: warning, scope: db, code: backup.repository}
      exp_annotations: {summary: "backup.repository on db: run `quoratectl check db`"}
    - exp_labels: {severity: warning, scope: db, code: backup.timeline}
      exp_annotations: {summary: "backup.timeline on db: run `quoratectl check db`"}
    - exp_labels: {severity: warning, scope: db, code: backup.rehearsal}
      exp_annotations: {summary: "backup.rehearsal on db: run `quoratectl check db`"}
    - exp_labels: {severity: warning, scope: db, code: backup.retention}
      exp_annotations: {summary: "backup.retention on db: run `quoratectl check db`"}
    - exp_labels: {severity: warning, scope: db, code: backup.expiry}
      exp_annotations: {summary: "backup.expiry on db: run `quoratectl check db`"}
    - exp_labels: {severity: warning, scope: db, code: restore.space}
      exp_annotations: {summary: "restore.space on db: run `quoratectl check db`"}
  - eval_time: 16m
    alertname: CheckCritical
    exp_alerts:
    - exp_labels: {severity: critical, scope: db, code: backup.damaged}
      exp_annotations: {summary: "backup.damaged on db: run `quoratectl check db`"}
    - exp_labels: {severity: critical, scope: db, code: backup.repository}
      exp_annotations: {summary: "backup.repository on db: run `quoratectl check db`"}
    - exp_labels: {severity: critical, scope: db, code: backup.timeline}
      exp_annotations: {summary: "backup.timeline on db: run `quoratectl check db`"}
    - exp_labels: {severity: critical, scope: db, code: backup.rehearsal}
      exp_annotations: {summary: "backup.rehearsal on db: run `quoratectl check db`"}
    - exp_labels: {severity: critical, scope: db, code: backup.retention}
      exp_annotations: {summary: "backup.retention on db: run `quoratectl check db`"}
    - exp_labels: {severity: critical, scope: db, code: backup.expiry}
      exp_annotations: {summary: "backup.expiry on db: run `quoratectl check db`"}
    - exp_labels: {severity: critical, scope: db, code: restore.space}
      exp_annotations: {summary: "restore.space on db: run `quoratectl check db`"}

- name: the leaders of one namespace do not count in another
  interval: 1m
  input_series:
  - {series: 'patroni_primary{namespace="staging", scope="db", name="db-0"}', values: 1x10}
  - {series: 'patroni_standby_leader{namespace="staging", scope="db", name="db-0"}', values: 0x10}
  - {series: 'patroni_postgres_running{namespace="staging", scope="db", name="db-0"}', values: 1x10}
  - {series: 'patroni_primary{namespace="test", scope="db", name="db-1"}', values: 1x10}
  - {series: 'patroni_standby_leader{namespace="test", scope="db", name="db-1"}', values: 0x10}
  - {series: 'patroni_postgres_running{namespace="test", scope="db", name="db-1"}', values: 1x10}
  - {series: 'patroni_primary{namespace="production", scope="db", name="db-0"}', values: 0x10}
  - {series: 'patroni_standby_leader{namespace="production", scope="db", name="db-0"}', values: 0x10}
  - {series: 'patroni_postgres_running{namespace="production", scope="db", name="db-0"}', values: 1x10}
  - {series: 'quorate_eligible_successors{namespace="staging", scope="db", name="db-0"}', values: 2x10}
  - {series: 'quorate_eligible_successors{namespace="test", scope="db", name="db-1"}', values: 0x10}
  alert_rule_test:
  - {eval_time: 10m, alertname: TwoPrimaries, exp_alerts: []}
  - eval_time: 10m
    alertname: NoLeader
    exp_alerts:
    - exp_labels: {severity: critical, namespace: production, scope: db}
      exp_annotations: {summary: "db has no running leader"}
  - eval_time: 10m
    alertname: NoEligibleSuccessor
    exp_alerts:
    - exp_labels: {severity: warning, namespace: test, scope: db}
      exp_annotations: {summary: "no member of db could take over from the leader"}

- name: a replica is compared with the leader of its own namespace
  interval: 1m
  input_series:
  - {series: 'patroni_primary{namespace="production", scope="db", name="db-0"}', values: 1x10}
  - {series: 'patroni_standby_leader{namespace="production", scope="db", name="db-0"}', values: 0x10}
  - {series: 'patroni_xlog_location{namespace="production", scope="db", name="db-0"}', values: 9000000000x10}
  - {series: 'patroni_xlog_received_location{namespace="production", scope="db", name="db-0"}', values: 0x10}
  - {series: 'patroni_replica{namespace="production", scope="db", name="db-1"}', values: 1x10}
  - {series: 'patroni_xlog_replayed_location{namespace="production", scope="db", name="db-1"}', values: 9000000000x10}
  - {series: 'patroni_primary{namespace="staging", scope="db", name="db-0"}', values: 1x10}
  - {series: 'patroni_standby_leader{namespace="staging", scope="db", name="db-0"}', values: 0x10}
  - {series: 'patroni_xlog_location{namespace="staging", scope="db", name="db-0"}', values: 1000x10}
  - {series: 'patroni_xlog_received_location{namespace="staging", scope="db", name="db-0"}', values: 0x10}
  - {series: 'patroni_replica{namespace="staging", scope="db", name="db-1"}', values: 1x10}
  - {series: 'patroni_xlog_replayed_location{namespace="staging", scope="db", name="db-1"}', values: 1000x10}
  - {series: 'patroni_primary{namespace="test", scope="db", name="db-0"}', values: 1x10}
  - {series: 'patroni_standby_leader{namespace="test", scope="db", name="db-0"}', values: 0x10}
  - {series: 'patroni_xlog_location{namespace="test", scope="db", name="db-0"}', values: 536871912x10}
  - {series: 'patroni_xlog_received_location{namespace="test", scope="db", name="db-0"}', values: 0x10}
  - {series: 'patroni_replica{namespace="test", scope="db", name="db-1"}', values: 1x10}
  - {series: 'patroni_xlog_replayed_location{namespace="test", scope="db", name="db-1"}', values: 1000x10}
  alert_rule_test:
  - eval_time: 10m
    alertname: ReplicaLags
    exp_alerts:
    - exp_labels: {severity: warning, namespace: test, scope: db, name: db-1}
      exp_annotations: {summary: "db-1 of db is 512MiB behind"}

- name: an alert for a whole cluster names its namespace
  interval: 1m
  input_series:
  - {series: 'quorate_archive_gap{namespace="staging", scope="db", name="a"}', values: 1x20}
  - {series: 'quorate_logical_slots_lost{namespace="staging", scope="db", name="a"}', values: 1x20}
  - {series: 'quorate_backup_failed{namespace="staging", scope="db", name="a"}', values: 1x20}
  - {series: 'quorate_backup_overdue{namespace="staging", scope="db", name="a"}', values: 1x20}
  - {series: 'quorate_archive_pending_files{namespace="staging", scope="db", name="a"}', values: 1x20}
  - {series: 'quorate_commits_alone{namespace="staging", scope="db", name="a"}', values: 1x20}
  - {series: 'patroni_failsafe_mode_is_active{namespace="staging", scope="db", name="a"}', values: 1x20}
  - {series: 'quorate_check_findings{namespace="staging", scope="db", name="a", severity="warning", code="disk.low"}', values: 1x20}
  - {series: 'quorate_check_findings{namespace="staging", scope="db", name="a", severity="critical", code="disk.low"}', values: 1x20}
  promql_expr_test:
  - expr: count by (namespace) (ALERTS{alertstate="firing"})
    eval_time: 16m
    exp_samples: [{labels: '{namespace="staging"}', value: 9}]
