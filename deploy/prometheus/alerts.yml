# Prometheus alerting rules for the agents' metrics. `pgctl generate prometheus` prints the scrape configuration.
# The annotation "problem" lists the IDs under which `pgctl status` shows the same condition. The rules without it
# report a past event, or a choice of configuration.
groups:
  - name: pgctl
    rules:
      - alert: PgctlNoPrimary
        expr: max by (scope) (pgctl_client_gate_open) == 0 unless max by (scope) (pgctl_follows_site) == 1
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.scope }} is not accepting writes"
          problem: "unavailable availability-unknown no-majority"
          action: "Run `pgctl explain` to find the cause."
      - alert: PgctlSiteCutOff
        expr: max by (scope) (pgctl_follows_site) == 1 and max by (scope) (pgctl_receives_from_site) == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Standby cluster {{ $labels.scope }} is not streaming from its source cluster"
          problem: "unavailable"
          action: "Run `pgctl explain` to find the cause."
      - alert: PgctlAgentDown
        expr: up{job="pgctl"} == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "The agent at {{ $labels.instance }} is not responding"
          problem: "not-responding"
          action: "Run `systemctl status pgctl-agent` on that node."
      - alert: PgctlMemberSilent
        expr: max by (scope, member) (pgctl_member_up) == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Node {{ $labels.member }} of cluster {{ $labels.scope }} has stopped reporting"
          problem: "not-responding"
          action: "Run `pgctl list`. Start the node's agent, or check its network."
      - alert: PgctlNoStandbyInSync
        expr: >-
          max by (scope) (pgctl_synchronous_standbys_required) == 0
          and max by (scope) (pgctl_cluster_problem{problem="sync-degraded"}) == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.scope }} has no synchronous standby and cannot fail over automatically"
          problem: "sync-degraded"
          action: "Run `pgctl list` and `pgctl explain`."
      - alert: PgctlServerSilent
        expr: pgctl_probe_silent_seconds >= 1
        for: 10s
        labels: { severity: page }
        annotations:
          summary: "PostgreSQL on {{ $labels.name }} is not responding to health probe {{ $labels.probe }}"
          problem: "server-works"
          action: "Run `pgctl explain --node {{ $labels.name }}`."
      - alert: PgctlAgentLoginFailing
        # Each successful login resets the metric, so the quantile is needed to detect intermittent failures.
        expr: quantile_over_time(0.75, pgctl_probe_silent_seconds{probe="fresh"}[2m]) >= 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "The agent's logins to PostgreSQL on {{ $labels.name }} are rejected, slow or blocked"
          problem: "server-works"
          action: "Run `pgctl explain --node {{ $labels.name }}`. Check pg_hba.conf and locks on system catalogs."
      - alert: PgctlPausedForLong
        expr: max by (scope) (pgctl_paused) == 1
        for: 4h
        labels: { severity: ticket }
        annotations:
          summary: "Automatic failover of cluster {{ $labels.scope }} has been paused for over 4 hours"
          problem: "paused"
          action: "Run `pgctl resume`. Use `pgctl pause --for` for a pause that expires."
      - alert: PgctlStandbyBehind
        expr: >-
          pgctl_postgres_replay_lag_bytes
          and on (scope, name) label_replace(
            max by (scope, member) (pgctl_cluster_problem{problem="standby-behind"}), "name", "$1", "member", "(.*)"
          )
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Standby {{ $labels.name }} has a replay lag of {{ $value | humanize1024 }}B"
          problem: "standby-behind"
          action: "Run `pgctl doctor` on that node. Check for a long query, a slow disk or a slow network."
      - alert: PgctlDiskFull
        expr: pgctl_disk_free_bytes / pgctl_disk_size_bytes < 10 / 100
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Volume {{ $labels.volume }} on {{ $labels.name }} has {{ $value | humanizePercentage }} free"
          problem: "disk-nearly-full disk-has-room"
          action: "Free disk space. Run `pgctl doctor` to find WAL retained by replication slots or archiving."
      - alert: PgctlConnectionsUsedUp
        expr: pgctl_postgres_connections_used / pgctl_postgres_connections_limit > 90 / 100
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the connections on {{ $labels.name }} are in use"
          problem: "connections-nearly-used connections-are-free"
          action: "Terminate idle sessions, or add a connection pooler."
      - alert: PgctlServerCrashes
        expr: pgctl_postgres_crashes >= 3
        labels: { severity: ticket }
        annotations:
          summary: "PostgreSQL on {{ $labels.name }} exits repeatedly after startup"
          problem: "server-stays-up"
          action: "Read the server log."
      - alert: PgctlArchiveWaits
        expr: pgctl_archive_oldest_ready_seconds > 300
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "WAL on {{ $labels.name }} has waited {{ $value | humanizeDuration }} for archiving"
          problem: "archiving-late"
          action: "Run `pgctl wal status`, and see docs/repository-maintenance.md."
      - alert: PgctlArchiveHole
        expr: pgctl_archive_missing_segments > 0
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "The WAL archive of cluster {{ $labels.scope }} is missing {{ $value }} segments"
          problem: "archive-gaps"
          action: "Run `pgctl wal holes`, then `pgctl backup create`."
      - alert: PgctlBackupTooOld
        expr: >-
          time() - max by (scope) (pgctl_backup_last_success_timestamp_seconds)
          and on (scope) pgctl_cluster_problem{problem="backup-old"}
        labels: { severity: ticket }
        annotations:
          summary: "The latest backup of cluster {{ $labels.scope }} is {{ $value | humanizeDuration }} old"
          problem: "backup-old"
          action: "Run `pgctl backup schedule show`."
      - alert: PgctlBackupTooOld
        # The range keeps an agent restart from resetting the timer.
        expr: count by (scope) (count_over_time(pgctl_cluster_problem{problem="no-backup"}[1h]))
        for: 2d
        labels: { severity: ticket, backup: none }
        annotations:
          summary: "Cluster {{ $labels.scope }} has had a repository for 2 days, but has no backup"
          problem: "no-backup"
          action: "Run `pgctl backup create`, then `pgctl backup schedule show`."
      - alert: PgctlBackupDamaged
        expr: max by (scope) (pgctl_verify_alarm) == 1
        labels: { severity: page }
        annotations:
          summary: "A repository of cluster {{ $labels.scope }} has damage that could not be repaired"
          problem: "verification-failed"
          action: "Run `pgctl backup verify`."
      - alert: PgctlDataDiffers
        expr: max by (scope, subject) (pgctl_comparison_differences) > 0
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.scope }}: {{ $value }} objects of {{ $labels.subject }} differ from the primary"
          problem: "backup-differs standby-differs"
          action: "Run `pgctl status`, which names the tables."
      - alert: PgctlPortOpen
        expr: pgctl_port_open == 1
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "The agent on {{ $labels.name }} accepts all requests without authentication"
          action: "Enable authentication as described in docs/security.md."
      - alert: PgctlDamageFound
        expr: delta(pgctl_archive_damage_found[1h]) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.name }} has found damaged WAL or data pages"
          action: "Run `pgctl events`, and see docs/repository-maintenance.md."
      - alert: PgctlUpgradeAtRisk
        expr: pgctl_upgrade_replication_failing == 1 or pgctl_upgrade_rollback_possible == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Replication between the versions of {{ $labels.scope }} has stopped"
          problem: "upgrade-at-risk"
          action: "Run `pgctl upgrade status`."
      - alert: PgctlCheckFailing
        expr: pgctl_check_failing{check=~"poolers-respond|virtual-ip-works|ports-are-forwarded|passwords-applied|hooks-succeed|commits-reach-another-site|wal-is-archived|wraparound-is-distant|consumers-keep-up|certificates-last|subscriptions-are-safe|risks-are-known|autovacuum-off|old-transaction|prepared|slot-wal|slot-xmin|wal-summarizer"} == 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "The check {{ $labels.check }} fails on {{ $labels.name }}"
          problem: "{{ $labels.check }}"
          action: "Run `pgctl explain`."
      - alert: PgctlNotWritable
        # PgctlNoPrimary covers a cluster without a primary. This covers a primary that is read-only or cannot commit.
        expr: max by (scope) (pgctl_cluster_available) == 0 and max by (scope) (pgctl_client_gate_open) == 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.scope }} has a primary, but is not accepting writes"
          problem: "unavailable primary-read-only"
          action: "Run `pgctl status`."
      - alert: PgctlStateVolumeFailing
        expr: pgctl_takeover_check_failing{check="state-volume"} == 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "The state directory of the agent on {{ $labels.name }} is nearly full or not writable"
          problem: "takeover-state-volume"
          action: "Free space on the volume of `node.state_dir`. Run `pgctl status` for the cause."
      - alert: PgctlTakeoverCheckFailing
        expr: pgctl_takeover_check_failing{check!="state-volume"} == 1
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.name }} fails the takeover check {{ $labels.check }}"
          problem: "takeover-{{ $labels.check }}"
          action: "Run `pgctl status` for the cause and the remedy."
      - alert: PgctlNoFaultTolerance
        # Remove this rule for a cluster of fewer than three agents, where it always fires.
        expr: max by (scope) (pgctl_cluster_problem{problem=~"loss-is-fatal|loss-is-risky"}) == 1
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.scope }} would not, or might not, survive the loss of a node"
          problem: "loss-is-fatal loss-is-risky"
          action: "Run `pgctl status` to see which node, and why."
      - alert: PgctlNotSafe
        expr: max by (scope) (pgctl_cluster_verdict{verdict="safe"}) == 0
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "Cluster {{ $labels.scope }} has had a problem, or an unknown state, for 30 minutes"
          problem: "any"
          action: "Run `pgctl status`."
      - alert: PgctlSlotsAffected
        expr: time() - max by (scope) (pgctl_slots_affected_timestamp_seconds) < 86400
        labels: { severity: ticket }
        annotations:
          summary: "Consumers of replication slots of cluster {{ $labels.scope }} may have missed changes in a failover"
          action: "Find the slots in `pgctl events`, and compare their consumers' data with the primary's."
      - alert: PgctlFailoverHappened
        expr: time() - max by (scope) (pgctl_last_failover_timestamp_seconds) < 3600
        labels: { severity: ticket }
        annotations:
          summary: "The primary of cluster {{ $labels.scope }} failed {{ $value | humanizeDuration }} ago"
          action: "Run `pgctl history` for the cause, and `pgctl status` to check that all nodes have rejoined."
