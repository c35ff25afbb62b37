//! Reads the facts from which [`agent_core::outage_risks`] judges a primary.
//!
//! These are conditions that can end in an outage: the age of the oldest transaction ID, the archiver's queue,
//! replication slots that retain WAL, and subscriptions that commit asynchronously. `SERVER_CHECKS` supplies further
//! queries, each with the problem that its rows indicate. `control_query` runs a query on the agent's persistent
//! session, and blocks.

use super::catalogs::control_query;
use super::wait_for;
use crate::Instance;
use crate::wal::{wal_backlog, wal_files};
use agent_core::outage_risks::{ArchiverQueue, ConsumerSlot, FAILING_ARCHIVER_DELAY, PrimaryFacts};
use agent_core::readiness::Problem;
use agent_core::server_checks::SERVER_CHECKS;
use pg_client::{Row, RowError, Rows};
use std::time::Duration;
use tokio::runtime::Handle;

const SQL_TIMEOUT: Duration = Duration::from_secs(2);
/// How many findings of one check are reported.
const MAX_FINDINGS: usize = 5;
const SERVER_SQL: &str = concat!(
    "SELECT datname, greatest(age(datfrozenxid), mxid_age(datminmxid)) AS age, \
     current_setting('autovacuum_freeze_max_age') AS freeze_max_age, \
     current_setting('archive_mode') <> 'off' AS archives FROM pg_database WHERE ",
    pg_client::valid_database!(),
    " ORDER BY 2 DESC LIMIT 1"
);
const SLOTS_SQL: &str = "SELECT slot_name, active, (wal_status = 'lost') IS TRUE AS is_lost, \
    greatest(pg_current_wal_lsn() - restart_lsn, 0) AS retained_bytes FROM pg_get_replication_slots() \
    WHERE NOT temporary AND slot_name !~ '^(pgctl_|upgrade_|pg_)' ORDER BY 1";
const SUBSCRIPTIONS_SQL: &str = "SELECT datname, quote_ident(subname) AS quoted_name \
    FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
    WHERE subenabled AND subsynccommit ~* '^(off|false|no|0|local)$' AND subname !~ '^pgctl_' \
    AND current_setting('synchronous_standby_names') <> '' ORDER BY 1";
const FAILURE_SQL: &str = "SELECT last_failed_wal FROM pg_stat_archiver \
    WHERE last_failed_time > coalesce(last_archived_time, '-infinity')";

/// The result of [`SERVER_SQL`].
struct ServerRow {
    oldest_database: String,
    age: u64,
    freeze_max_age: u64,
    archives: bool,
}

impl ServerRow {
    fn from_row(row: &Row) -> Result<ServerRow, RowError> {
        Ok(ServerRow {
            oldest_database: row.get("datname")?,
            age: row.get("age")?,
            freeze_max_age: row.get("freeze_max_age")?,
            archives: row.get("archives")?,
        })
    }
}

/// A row of one of the [`SERVER_CHECKS`].
struct Finding {
    subject: String,
    hint: String,
    is_expected: bool,
}

impl Finding {
    fn from_row(row: &Row) -> Result<Finding, RowError> {
        Ok(Finding {
            subject: row.get("subject")?,
            hint: row.get("hint")?,
            is_expected: row.get("expected")?,
        })
    }
}

fn read_slots(rows: Rows) -> Result<Vec<ConsumerSlot>, RowError> {
    rows.read(|row| {
        Ok(ConsumerSlot {
            name: row.get("slot_name")?,
            is_active: row.get("active")?,
            is_lost: row.get("is_lost")?,
            retained_bytes: row.get("retained_bytes")?,
        })
    })
}

/// Returns the quoted name and the database of each subscription.
fn read_subscriptions(rows: Rows) -> Result<Vec<(String, String)>, RowError> {
    rows.read(|row| Ok((row.get("quoted_name")?, row.get("datname")?)))
}

/// Queries the primary on `runtime`, and blocks meanwhile. The archiver's queue is left out if the node
/// `has_repository`, because the agent then reports on archiving itself.
///
/// # Errors
/// The server did not answer.
pub fn primary_facts(
    instance: &Instance,
    runtime: &Handle,
    has_repository: bool,
) -> Result<PrimaryFacts, Problem> {
    let action = "read the age of the databases";
    let server = control_query(instance, runtime, action, SERVER_SQL, |rows| {
        ServerRow::from_row(&rows.one()?)
    })?;
    let slots = control_query(
        instance,
        runtime,
        "list the replication slots",
        SLOTS_SQL,
        read_slots,
    )?;
    let action = "list the subscriptions";
    let subscriptions = control_query(instance, runtime, action, SUBSCRIPTIONS_SQL, read_subscriptions)?;
    let mut findings = Vec::new();
    for (entry, sql) in SERVER_CHECKS {
        let found = control_query(instance, runtime, "check the server", sql, |rows| {
            rows.read(Finding::from_row)
        })?;
        let unexpected = found.into_iter().filter(|finding| !finding.is_expected);
        for finding in unexpected.take(MAX_FINDINGS) {
            findings.push(entry.blocked(finding.subject, finding.hint));
        }
    }
    Ok(PrimaryFacts {
        findings,
        asynchronous_subscriptions: subscriptions,
        oldest_database: Some((server.oldest_database, server.age)),
        autovacuum_freeze_max_age: server.freeze_max_age,
        archiver_queue: match server.archives && !has_repository {
            true => archiver_queue(instance, runtime)?,
            false => None,
        },
        slots,
        ..PrimaryFacts::default()
    })
}

/// Returns `None` if no file is waiting.
fn archiver_queue(instance: &Instance, runtime: &Handle) -> Result<Option<ArchiverQueue>, Problem> {
    let directory = wal_files::pg_wal_dir(instance.data_dir()).join("archive_status");
    let mut names =
        wal_backlog::file_names(&directory).map_err(|error| Problem::unknown(error.to_string()))?;
    names.retain(|name| name.ends_with(".ready"));
    // The names are sorted, so the first file that still exists is the oldest.
    let age = |name: &String| {
        std::fs::metadata(directory.join(name))
            .ok()?
            .modified()
            .ok()?
            .elapsed()
            .ok()
    };
    let Some(oldest_age) = names.iter().find_map(age) else {
        return Ok(None);
    };
    // Before PostgreSQL 15, this query can wait for the statistics collector, so it needs a session of its own.
    let instance = instance.clone();
    let last_failure = async move {
        let session = instance.sessions().session(&[], SQL_TIMEOUT).await?;
        session
            .optional_value::<String>("read the archiver's statistics", FAILURE_SQL, SQL_TIMEOUT)
            .await
    };
    let failed_file = match oldest_age > FAILING_ARCHIVER_DELAY {
        true => wait_for(runtime, last_failure)?.map_err(|error| Problem::unknown(error.to_string()))?,
        false => None,
    };
    Ok(Some(ArchiverQueue {
        files: names.len(),
        oldest_age,
        failed_file,
    }))
}
