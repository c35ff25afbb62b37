//! Generates the checks that no application uses a schema version before `pgctl ddl contract` removes it. The old
//! version is the tables themselves, and the new version is a schema of views. Triggers record writes, and polling
//! `pg_locks` detects reads.

use super::facts::State;
use super::{Expansion, Keep, NO_UNDO, Table, literal, transaction};
use crate::plan::Step;

/// How much of the plan's size limit the polling may take. It is split into as many steps as fit, which keeps each one
/// short and lets the rollout pause between them.
const MAX_WATCH_BYTES: u64 = 24_000;
/// The approximate size of one step, without its list of tables.
const WATCH_BLOCK_BYTES: u64 = 2_000;
/// The minimum duration of a polling step.
const MIN_WATCH_SECONDS: u64 = 10;
/// Application names of sessions that do not count as usage.
const IGNORED_APPLICATIONS: &str = "'pgctl-rollout', 'pgctl-agent', 'pg_dump'";
const IN_USE_HINT: &str = "Switch the application to the other version and run pgctl ddl resume, or run \
    pgctl ddl abort, which changes nothing.";

/// Returns steps that poll ten times per second, for at least `seconds` in total, for sessions using the version to be
/// removed. `keep` is the version that remains.
///
/// A query through the new version locks both the view and the table. A query through the old version locks only the
/// table.
pub fn watch(expansion: &Expansion, tables: &[Table], keep: Keep, seconds: u64, state: State) -> Vec<Step> {
    // A version that was never opened has no views to use.
    if state == State::Expanding || tables.iter().all(|table| table.without_view) {
        return Vec::new();
    }
    let table_view_pairs = table_view_pairs(expansion, tables);
    let step_seconds = seconds_per_step(seconds, &table_view_pairs);
    // `condition` selects the locks `l` that show use of the version to be removed. For the old version, that is a lock
    // on a table by a session without a lock on its view. For the new version, it is a lock on the view.
    let (removed_version, condition) = match keep {
        Keep::New => (
            "old",
            "l.relation = pair.base AND NOT EXISTS (SELECT FROM held v WHERE v.pid = l.pid AND v.relation = pair.version)",
        ),
        Keep::Old | Keep::Tables => ("new", "l.relation = pair.version"),
    };
    // `Keep::Tables` only drops the views of an already contracted version, and has no check for recorded writes.
    let write_check = if keep == Keep::Tables {
        String::new()
    } else {
        recent_write_check(expansion, removed_version, step_seconds)
    };
    let find_user = find_user_sql(&table_view_pairs, condition);
    // The block loops until the step's time is up. Each round checks for recent writes, raises an error if another
    // session uses the version, and sleeps for 0.1 s.
    let sql = pg_quote::do_block(&format!(
        "DECLARE ends timestamptz := clock_timestamp() + interval '{step_seconds} seconds'; found text; BEGIN LOOP \
         {write_check} PERFORM pg_stat_clear_snapshot(); {find_user}; IF found IS NOT NULL \
         THEN RAISE EXCEPTION 'the {removed_version} version is in use: %', found USING HINT = '{IN_USE_HINT}'; \
         END IF; EXIT WHEN clock_timestamp() >= ends; PERFORM pg_sleep(0.1); END LOOP; END"
    ));
    // All steps run the same block. They declare no locks (the empty list) and have nothing to undo.
    let step_count = seconds.div_ceil(step_seconds);
    (0..step_count)
        .map(|_| transaction(vec![sql.clone()], Vec::new(), vec![NO_UNDO.to_owned()]))
        .collect()
}

/// Returns the SQL rows `pair(base, version)`: a table or partition, and the view of the new version.
fn table_view_pairs(expansion: &Expansion, tables: &[Table]) -> Vec<String> {
    let mut pairs = Vec::new();
    for table in tables.iter().filter(|table| !table.without_view) {
        // A query that names a partition locks only that partition.
        for name in std::iter::once(table.sql()).chain(table.partitions.iter().cloned()) {
            pairs.push(format!(
                "(pg_catalog.to_regclass({}), {}::pg_catalog.regclass)",
                literal(&name),
                literal(&expansion.view(table))
            ));
        }
    }
    pairs
}

/// Divides the time evenly among the steps that fit, but makes none shorter than the minimum or longer than the total.
fn seconds_per_step(total_seconds: u64, table_view_pairs: &[String]) -> u64 {
    let step_bytes = WATCH_BLOCK_BYTES + table_view_pairs.concat().len() as u64;
    let max_steps = (MAX_WATCH_BYTES / step_bytes).max(1);
    let even_share = total_seconds.div_ceil(max_steps);
    even_share.max(MIN_WATCH_SECONDS).min(total_seconds.max(1))
}

/// Returns PL/pgSQL that sets `found` to the description of another session with a lock that matches `condition`.
///
/// It reads `pg_locks` once, into `held`. With two reads, a session could appear to hold the table lock without the
/// view lock. ROW SHARE locks are ignored, because foreign key checks from other tables take them.
///
/// The rollout role runs it, and a site may have revoked the view `pg_stat_activity` from that role. The function
/// behind the view shows every role the PID, role and application name of all sessions. Use no other column: those are
/// NULL for the sessions of other roles, which would then pass as absent.
fn find_user_sql(table_view_pairs: &[String], condition: &str) -> String {
    format!(
        "WITH held AS MATERIALIZED (SELECT * FROM pg_locks) \
         SELECT format('pid %s (role %s, application %s) uses %s', l.pid, pg_catalog.pg_get_userbyid(a.usesysid), \
         coalesce(a.application_name, '?'), l.relation::regclass) INTO found \
         FROM held l JOIN pg_catalog.pg_stat_get_activity(NULL) a ON a.pid = l.pid \
         JOIN (VALUES {}) pair(base, version) ON {condition} \
         WHERE l.locktype = 'relation' AND l.granted AND l.mode IN ('AccessShareLock', 'RowExclusiveLock') \
         AND l.database = (SELECT d.oid FROM pg_database d WHERE d.datname = current_database()) \
         AND l.pid <> pg_backend_pid() AND a.usesysid IS NOT NULL \
         AND coalesce(a.application_name, '') NOT IN ({IGNORED_APPLICATIONS}) LIMIT 1",
        table_view_pairs.join(", ")
    )
}

/// Returns the statement that repeats the check for writes under the table's lock, where none can intervene.
pub fn final_write_check(expansion: &Expansion, removed_version: &str, seconds: u64) -> String {
    pg_quote::do_block(&format!(
        "BEGIN {} END",
        recent_write_check(expansion, removed_version, seconds)
    ))
}

/// Returns PL/pgSQL that raises an error if `removed_version` (`"old"` or `"new"`) was written to within the last
/// `seconds`. The result is empty if no table has a shadow column, the added column that holds a changed column's
/// values in the new type.
fn recent_write_check(expansion: &Expansion, removed_version: &str, seconds: u64) -> String {
    if !expansion.tables.iter().any(Table::has_shadows) {
        return String::new();
    }
    // The marker is a sequence in which the triggers store the Unix time of the last write.
    let marker = literal(&expansion.usage_marker(removed_version));
    format!(
        "IF to_regclass({marker}) IS NOT NULL AND coalesce(pg_sequence_last_value(to_regclass({marker})), 0) >= \
         floor(extract(epoch FROM clock_timestamp()))::bigint - {seconds} THEN RAISE EXCEPTION \
         'the {removed_version} version was written to % s ago, but must be unused for {seconds} s', \
         floor(extract(epoch FROM clock_timestamp()))::bigint - \
         pg_sequence_last_value(to_regclass({marker})) USING HINT = '{IN_USE_HINT}'; END IF;"
    )
}
