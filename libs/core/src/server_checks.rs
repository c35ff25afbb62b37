//! The queries that both `pgctl doctor` and the primary's agent run. Each row is a finding, with the columns
//! `subject`, `hint` and `expected`, which are never NULL. If `expected` is true, the finding is normal or is reported
//! otherwise, and only `doctor` shows it.
//!
//! They avoid the views that join `pg_authid`, because a lock on it would delay the agent's session.

use crate::catalog::{Entry, finding};

/// The share of the clients' connections above which few are free.
pub const MAX_CONNECTIONS_PERCENT: u64 = 90;

/// Selects `hint` and `expected` for a row of `pg_replication_slots` that retains too much.
macro_rules! slot_hint {
    () => {
        r#"CASE WHEN current_setting('pgctl.clients', true) IS NOT NULL AND pg_is_in_recovery()
                THEN 'Keep this slot: agents copy the primary''s slots for failover. Run pgctl doctor on the primary.'
                WHEN slot_name ~ '^(pgctl|upgrade|pg)_' THEN 'This slot belongs to a node or to an upgrade. Fix what "pgctl status" shows for it.'
                ELSE format('Reconnect its consumer, or run "SELECT pg_drop_replication_slot(%L)".', slot_name) END AS hint,
           slot_name ~ '^(pgctl|upgrade|pg)_' AS expected"#
    };
}

pub const SERVER_CHECKS: [(&Entry, &str); 7] = [
    // pgctl's own sessions belong to backups, rollouts and upgrades, which report their own problems.
    (
        finding::OLD_TRANSACTION,
        r#"SELECT format('process %s of %s has had a transaction open since %s', pid, pg_get_userbyid(usesysid), date_trunc('second', xact_start)) AS subject,
                   format('Run "SELECT pg_terminate_backend(%s)", and consider setting idle_in_transaction_session_timeout.', pid) AS hint,
                   (application_name = 'pg_dump' OR pg_get_userbyid(usesysid) LIKE 'pgctl\_%' OR query ~* '^\s*vacuum') IS TRUE AS expected
            FROM pg_stat_get_activity(NULL)
            WHERE backend_type = 'client backend' AND application_name NOT LIKE 'pgctl%'
              AND (xact_start < now() - interval '1 hour'
                   OR state LIKE 'idle in transaction%' AND state_change < now() - interval '10 minutes')
            ORDER BY xact_start"#,
    ),
    (
        finding::PREPARED,
        r#"SELECT format('the prepared transaction %L of %I has been open since %s', gid, pg_get_userbyid(ownerid), date_trunc('second', prepared)) AS subject,
                   format('In database %I of the primary, run "COMMIT PREPARED %L" or "ROLLBACK PREPARED %2$L", as its transaction manager has decided.', datname, gid) AS hint,
                   false AS expected
            FROM pg_prepared_xact() JOIN pg_database d ON d.oid = dbid WHERE prepared < now() - interval '10 minutes' ORDER BY prepared"#,
    ),
    (
        finding::SLOT_WAL,
        concat!(
            "SELECT format('inactive replication slot %I retains %s of WAL', slot_name, pg_size_pretty(held)) AS subject, ",
            slot_hint!(),
            " FROM pg_replication_slots,
                   pg_wal_lsn_diff(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_receive_lsn() ELSE pg_current_wal_lsn() END, restart_lsn) AS held
              WHERE NOT active AND held > 1024 * 1024 * 1024::bigint"
        ),
    ),
    (
        finding::SLOT_XMIN,
        concat!(
            "SELECT format('replication slot %I retains dead rows of the last %s million transactions', slot_name,
                           greatest(age(xmin), age(catalog_xmin)) / 1000000) AS subject, ",
            slot_hint!(),
            " FROM pg_replication_slots WHERE greatest(age(xmin), age(catalog_xmin)) > 10000000"
        ),
    ),
    (
        finding::WAL_SUMMARIZER,
        r#"SELECT 'the WAL summarizer is failing; it retains WAL and blocks a promotion of this server' AS subject,
                   'Turn summarize_wal off; in a cluster, run "pgctl config set postgres.summarize_wal=off". pgctl does not use WAL summaries.' AS hint,
                   false AS expected
            FROM pg_stat_get_activity(NULL) WHERE wait_event = 'WalSummarizerError'"#,
    ),
    (
        finding::AUTOVACUUM_OFF,
        r#"SELECT format('%s is off: dead rows are not removed automatically', name) AS subject,
                   CASE WHEN (SELECT sourcefile ~ 'auto.conf$' FROM pg_settings s WHERE s.name = n.name)
                        THEN 'Remove it from postgresql.auto.conf on each server, and reload; in a cluster, run "pgctl reload".'
                        ELSE format('Turn it on; in a cluster, run "pgctl config set postgres.%s=on".', name) END AS hint,
                   false AS expected
            FROM unnest(ARRAY['autovacuum', 'track_counts']) AS n (name) WHERE current_setting(name) = 'off'"#,
    ),
    (
        finding::RESTORED_COPY,
        r#"SELECT format('%s is set for a restored copy, so subscriptions or scheduled jobs do not run', string_agg(name, ', ')) AS subject,
                   'If the copy replaces production, remove pgctl.copy.conf from each data directory and restart; in a cluster, run "pgctl restart". A cluster that stays a copy can keep the values with pgctl config set.' AS hint,
                   false AS expected
            FROM pg_settings
            WHERE sourcefile LIKE '%/pgctl.copy.conf' AND name NOT IN ('dynamic_library_path', 'recovery_end_command')
              AND (name <> 'max_logical_replication_workers' OR EXISTS (SELECT FROM pg_subscription WHERE subenabled))
            HAVING count(*) > 0
            UNION ALL
            SELECT format('%s has its own dynamic_library_path, so DROP SUBSCRIPTION would drop the slot of production', owner),
                   format('Run "ALTER %s RESET dynamic_library_path".', owner),
                   false
            FROM pg_db_role_setting,
                 concat('ROLE ', CASE setrole WHEN 0 THEN 'ALL' ELSE quote_ident(pg_get_userbyid(setrole)) END,
                        (SELECT ' IN DATABASE ' || quote_ident(datname) FROM pg_database WHERE oid = setdatabase)) AS owner
            WHERE EXISTS (SELECT FROM unnest(setconfig) AS line WHERE line ~* '^dynamic_library_path=' AND line !~ 'pgctl-restored-copy')
              AND current_setting('max_logical_replication_workers') = '0'
              AND EXISTS (SELECT FROM pg_subscription WHERE subslotname IS NOT NULL AND setdatabase IN (0, subdbid))"#,
    ),
];
