//! `pgctl doctor`: checks a server for conditions that can lead to an outage, such as bloat, wraparound and retained
//! WAL.

mod cluster;

use super::CommandContext;
use crate::checks::{self, Check, Severity, database, host, server};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::output::{self, Format};
use crate::saved_firewall;
use agent_core::catalog::{finding, problem};
use agent_core::outage_risks::{AUTOVACUUM_MARGIN, FAILING_ARCHIVER_DELAY, WARNING_AGE};
use agent_core::server_checks::{MAX_CONNECTIONS_PERCENT, SERVER_CHECKS};
use pg_client::catalog::VALID_DATABASE;
use std::process::ExitCode;
use std::sync::LazyLock;

/// Check a server for bloat, old transactions, retained WAL and invalid indexes
///
/// For a server that pgctl manages, it also reports the problems that `pgctl status` shows. On a node, it
/// names the fastest timing profile that the delays between the agents allow, and checks
/// that the saved firewall rules do not contain pgctl's nftables tables.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sudo pgctl doctor                 # on the server's machine
  pgctl doctor 'host=10.0.0.1 user=monitor'     # needs pg_monitor
  pgctl doctor --threshold danger -o json
  pgctl doctor --metrics > /var/lib/prometheus/node-exporter/pgctl.prom

Exit codes:
  0  no findings at or above the threshold
  1  findings at or above the threshold, or a check could not run
  2  invalid command line")]
pub struct Args {
    #[command(flatten)]
    common: checks::CheckArgs,
    /// Print Prometheus metrics for the node exporter's textfile collector
    #[arg(long)]
    metrics: bool,
}

pub async fn run(
    ctx: impl FnOnce() -> Result<CommandContext, Failure>,
    globals: &Globals,
    args: &Args,
) -> Result<ExitCode, Failure> {
    let all_checks = all_checks();
    if args.metrics {
        let with_metrics = Inapplicable("with --metrics");
        with_metrics.warn("--threshold", globals.is_typed("threshold"));
        with_metrics.warn("--output", globals.output == Format::Json);
        return checks::metrics(globals, "pgctl_doctor_findings", &args.common, &all_checks).await;
    }
    let status = cluster::status(ctx, globals, &args.common).await?;
    let findings = cluster::findings(&status);
    let code = checks::run(globals, &args.common, &all_checks, findings).await?;
    if globals.output == Format::Table
        && !args.common.has_connection_string()
        && let cluster::ClusterStatus::Known(status) = &status
    {
        output::line(cluster::timing_advice(&status.members))?;
    }
    Ok(code)
}

fn all_checks() -> Vec<Check> {
    // These use the same thresholds as the agents.
    let mut all = vec![
        server(finding::WRAPAROUND.id, Severity::Danger, &WRAPAROUND_SQL),
        server(finding::ARCHIVER.id, Severity::Danger, &ARCHIVER_SQL),
        server(finding::CONNECTIONS.id, Severity::Warning, &CONNECTIONS_SQL),
    ];
    // These queries are shared with the agents.
    for (entry, sql) in SERVER_CHECKS {
        let is_danger = [finding::WAL_SUMMARIZER, finding::AUTOVACUUM_OFF].contains(&entry);
        let severity = if is_danger {
            Severity::Danger
        } else {
            Severity::Warning
        };
        all.push(server(entry.id, severity, sql));
    }
    all.extend_from_slice(CHECKS);
    all
}

/// Like PostgreSQL, this check ignores invalid databases.
static WRAPAROUND_SQL: LazyLock<String> = LazyLock::new(|| {
    format!(
        r#"SELECT format('%I has rows that were last frozen %s million transactions ago; at 2100 million, wraparound protection stops writes', datname,
                       greatest(age(datfrozenxid), mxid_age(datminmxid)) / 1000000) AS subject,
                CASE WHEN datallowconn THEN format('Resolve any old-transaction, prepared and slot-xmin findings, then run "VACUUM (FREEZE)" in database %I.', datname)
                     ELSE 'Resolve any old-transaction, prepared and slot-xmin findings. Autovacuum then freezes this database.' END AS hint
         FROM pg_database
         WHERE {VALID_DATABASE}
           AND greatest(age(datfrozenxid), mxid_age(datminmxid))
               > greatest({WARNING_AGE}, current_setting('autovacuum_freeze_max_age')::bigint + {AUTOVACUUM_MARGIN})"#
    )
});

static ARCHIVER_SQL: LazyLock<String> = LazyLock::new(|| {
    let delay = FAILING_ARCHIVER_DELAY.as_secs();
    format!(
        "SELECT format('archiving of WAL file %s failed at %s', last_failed_wal, date_trunc('second', last_failed_time)) AS subject,
                'Fix the error that the server log or pgctl wal status shows.' AS hint
         FROM pg_stat_archiver
         WHERE last_failed_time > coalesce(last_archived_time, '-infinity')
           AND EXISTS (SELECT FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready' AND modification < now() - interval '{delay} s')"
    )
});

static CONNECTIONS_SQL: LazyLock<String> = LazyLock::new(|| {
    format!(
        "SELECT format('%s of %s connections are in use', used, allowed) AS subject, 'Terminate idle sessions, use a connection pooler, or increase max_connections.' AS hint
         FROM (SELECT count(*) AS used, current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
                      - coalesce(current_setting('reserved_connections', true)::int, 0) AS allowed
               FROM pg_stat_activity WHERE backend_type = 'client backend') AS clients
         WHERE used * 100 > allowed * {MAX_CONNECTIONS_PERCENT}"
    )
});

/// The other checks. Each query returns one row per finding.
const CHECKS: &[Check] = &[
    server(
        finding::STREAMED_ARCHIVE.id,
        Severity::Warning,
        // The role may not read files, so the two forms of a placeholder history file are recognized by their sizes.
        "SELECT format('%s has no history file for a timeline ID that the last promotion skipped, so a restore of an earlier backup stops at that promotion', application_name) AS subject,
                'Take a new base backup, or restore with a numeric recovery_target_timeline (docs/external-backup-tools.md). This is reported until the next promotion.' AS hint
         FROM pg_stat_replication
         WHERE application_name IN ('pg_receivewal', 'barman_receive_wal') AND current_setting('pgctl.clients', true) IS NOT NULL
           AND (current_setting('archive_mode') = 'off' OR current_setting('archive_command') LIKE '%pgctl-wal%')
           AND (SELECT size IN (43, 86) FROM pg_ls_waldir() WHERE name LIKE '%.history' ORDER BY name DESC OFFSET 1 LIMIT 1)",
    ),
    server(
        finding::SLOT_LEFT_BEHIND.id,
        Severity::Warning,
        // The slot is at or before the last promotion if it retains a segment of an earlier timeline.
        r#"SELECT format('the consumer of physical slot %I is disconnected, and has not followed the last promotion', slot_name) AS subject,
                  format('Restart the consumer and read its log. If it has WAL that the failover discarded, reset it (barman receive-wal --reset) and take a new base backup. If it is gone, run "SELECT pg_drop_replication_slot(%L)".', slot_name) AS hint
           FROM pg_replication_slots
           WHERE slot_type = 'physical' AND NOT active AND slot_name NOT LIKE 'pgctl\_%'
             AND CASE WHEN pg_is_in_recovery() OR restart_lsn IS NULL THEN false ELSE EXISTS (
                 SELECT FROM pg_ls_waldir(), pg_walfile_name(restart_lsn) AS needed
                 WHERE name ~ '^[0-9A-F]{24}' AND left(name, 8) < left(needed, 8)
                   AND substr(name, 9, 16) >= right(needed, 16)) END"#,
    ),
    server(
        finding::SLOT_UNUSED.id,
        Severity::Note,
        r#"SELECT format('physical replication slot %I has no consumer, and retains WAL', slot_name) AS subject,
                format('If it is left over, as from a standby before adoption, run "SELECT pg_drop_replication_slot(%L)".', slot_name) AS hint
         FROM pg_replication_slots
         WHERE slot_type = 'physical' AND NOT active AND restart_lsn IS NOT NULL AND slot_name !~ '^pg(ctl)?_'
           AND NOT pg_is_in_recovery()"#,
    ),
    server(
        finding::SLOT_EXPOSED.id,
        Severity::Note,
        "SELECT format('in a failover, the consumer of logical replication slot %I can keep discarded commits and miss new ones', slot_name) AS subject,
                CASE WHEN standbys IS NULL THEN 'Compare the consumer''s data after each failover, or upgrade to PostgreSQL 17 or later.'
                     WHEN standbys = '' THEN 'Use synchronous replication.'
                     ELSE 'Resume the cluster if it is paused. The agent then sets failover on the slot.' END AS hint
         FROM pg_replication_slots s, current_setting('synchronized_standby_slots', true) AS standbys
         WHERE slot_type = 'logical' AND NOT temporary AND slot_name !~ '^(upgrade_|pg_.*_sync_)' AND NOT pg_is_in_recovery()
           AND current_setting('pgctl.clients', true) IS NOT NULL
           AND (to_jsonb(s) ->> 'failover' = 'true' AND standbys <> '') IS NOT TRUE",
    ),
    server(
        problem::RESTART_PENDING.id,
        Severity::Note,
        "SELECT format('a restart is required to apply %s', string_agg(name, ', ' ORDER BY name)) AS subject,
                'Restart the server at a convenient time; in a cluster, run \"pgctl restart --pending\".' AS hint
         FROM pg_settings WHERE pending_restart AND name !~ '^recovery_target' HAVING count(*) > 0",
    ),
    server(
        finding::COMMITS_NOT_REPLICATED.id,
        Severity::Note,
        "SELECT format('%s is set for %s, so a failover can lose those commits after they were acknowledged', setting,
                       concat_ws(' in ', 'role ' || nullif(setrole, 0)::regrole, 'database ' || quote_ident(datname))) AS subject,
                format('If that is not intended, run \"ALTER ROLE %s%s RESET synchronous_commit\".',
                       coalesce(nullif(setrole, 0)::regrole::text, 'ALL'), ' IN DATABASE ' || quote_ident(datname)) AS hint
         FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) AS setting
         WHERE setting ~* '^synchronous_commit=(off|false|no|0|local)$' AND setrole::regrole::text !~ '^pgctl_'
           AND current_setting('synchronous_standby_names') <> ''",
    ),
    server(
        finding::STANDBY_CONFLICTS.id,
        Severity::Note,
        "SELECT format('%s queries on %I were canceled due to conflicts with recovery', conflicts, datname) AS subject,
                'Enable hot_standby_feedback, or increase max_standby_streaming_delay. Then reset the count with pg_stat_reset() in that database on this standby.' AS hint
         FROM pg_stat_database WHERE pg_is_in_recovery() AND conflicts > 0",
    ),
    server(
        finding::PARTIAL_RESTORE.id,
        Severity::Warning,
        // A standby does not see the primary's sessions. A restore also has none while it fetches a dump.
        r#"SELECT format('database %I is the partial copy of a restore, and has no session', datname) AS subject,
                format('If no pgctl restore into this server is in progress, run "DROP DATABASE %I".', datname) AS hint
         FROM pg_database d
         WHERE datname ~ '^pgctl_restore_[0-9]+$' AND NOT pg_is_in_recovery()
           AND NOT EXISTS (SELECT FROM pg_stat_activity a WHERE a.datname = d.datname)"#,
    ),
    host(finding::SAVED_FIREWALL.id, Severity::Warning, saved_firewall::saved_tables),
    host(finding::FIREWALL_UNREADABLE.id, Severity::Note, saved_firewall::unreadable_files),
    database(
        finding::INVALID_INDEX.id,
        Severity::Warning,
        "SELECT format('index %s is invalid: it is maintained but never used by queries', indexrelid::regclass) AS subject,
                CASE WHEN relkind = 'I' THEN 'Create and attach the index of each partition that lacks one.'
                     WHEN relname ~ '_cc(new|old)[0-9]*$' THEN format('A REINDEX has left it behind. Run \"DROP INDEX CONCURRENTLY %s\".', indexrelid::regclass)
                     ELSE format('Run \"DROP INDEX CONCURRENTLY %s\", or fix the cause and run \"REINDEX INDEX CONCURRENTLY %1$s\".', indexrelid::regclass) END AS hint
         FROM pg_index JOIN pg_class ON oid = indexrelid
         WHERE NOT indisvalid AND NOT EXISTS (SELECT FROM pg_stat_progress_create_index AS made WHERE made.index_relid = indexrelid)",
    ),
    database(
        finding::DEAD_ROWS.id,
        Severity::Warning,
        "SELECT format('%s of the rows in %s are dead; the last vacuum was %s', round(100.0 * n_dead_tup / (n_live_tup + n_dead_tup)) || ' %',
                       relid::regclass, coalesce(date_trunc('second', greatest(last_vacuum, last_autovacuum))::text, 'never')) AS subject,
                format('Run \"VACUUM (VERBOSE) %s\". Its output shows why rows cannot be removed. To shrink the table online, use pg_repack, or REPACK (CONCURRENTLY) on PostgreSQL 19.', relid::regclass) AS hint
         FROM pg_stat_user_tables WHERE n_dead_tup > 100000 AND n_dead_tup > n_live_tup / 4",
    ),
    database(
        finding::TABLE_WRAPAROUND.id,
        Severity::Danger,
        "SELECT format('%s was last frozen %s million transactions ago, more than twice autovacuum_freeze_max_age', oid::regclass,
                       age(relfrozenxid) / 1000000) AS subject,
                format('Run \"VACUUM (FREEZE, VERBOSE) %s\".', oid::regclass) AS hint
         FROM pg_class
         WHERE relkind IN ('r', 'm', 't') AND age(relfrozenxid) > 2 * current_setting('autovacuum_freeze_max_age')::bigint",
    ),
    database(
        finding::SEQUENCE_END.id,
        Severity::Danger,
        "SELECT format('sequence %I.%I has used %s%% of its range', schemaname, sequencename, round(100 * last_value::numeric / max_value)) AS subject,
                CASE WHEN max_value = 9223372036854775807 THEN 'No larger type exists. Renumber the keys, or restart the sequence in an unused range, such as the negative one.'
                     WHEN (data_type::text, max_value) IN (('integer', 2147483647), ('smallint', 32767))
                     THEN format('First change each column that uses it to bigint. Then run \"ALTER SEQUENCE %I.%I AS bigint NO MAXVALUE\".', schemaname, sequencename)
                     ELSE format('Its MAXVALUE is set to %s. If the application allows larger values, raise that with ALTER SEQUENCE.', max_value) END AS hint
         FROM pg_sequences WHERE increment_by > 0 AND NOT cycle AND last_value::numeric - greatest(min_value, 0) > 0.8 * (max_value::numeric - greatest(min_value, 0))",
    ),
];
