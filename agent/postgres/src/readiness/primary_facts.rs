//! Reads the facts from which [`agent_core::outage_risks`] judges a primary.

use super::catalogs::control_rows;
use super::wait_for;
use crate::Instance;
use crate::wal::{wal_backlog, wal_files};
use agent_core::outage_risks::{ArchiverQueue, ConsumerSlot, FAILING_ARCHIVER_DELAY, PrimaryFacts};
use agent_core::readiness::Problem;
use agent_core::server_checks::SERVER_CHECKS;
use std::time::Duration;
use tokio::runtime::Handle;

const SQL_TIMEOUT: Duration = Duration::from_secs(2);
/// How many findings of one check are reported.
const MAX_FINDINGS: usize = 5;
const SERVER_SQL: &str = "SELECT datname, greatest(age(datfrozenxid), mxid_age(datminmxid)), \
    current_setting('autovacuum_freeze_max_age'), current_setting('archive_mode') <> 'off' \
    FROM pg_database WHERE datconnlimit <> -2 ORDER BY 2 DESC LIMIT 1";
const SLOTS_SQL: &str = "SELECT slot_name, active, wal_status = 'lost', \
    greatest(pg_current_wal_lsn() - restart_lsn, 0) FROM pg_get_replication_slots() \
    WHERE NOT temporary AND slot_name !~ '^(pgctl_|upgrade_|pg_)' ORDER BY 1";
const SUBSCRIPTIONS_SQL: &str = "SELECT datname, quote_ident(subname) FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
    WHERE subenabled AND subsynccommit ~* '^(off|false|no|0|local)$' AND subname !~ '^pgctl_' \
    AND current_setting('synchronous_standby_names') <> '' ORDER BY 1";
const FAILURE_SQL: &str = "SELECT last_failed_wal FROM pg_stat_archiver \
    WHERE last_failed_time > coalesce(last_archived_time, '-infinity')";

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
    let unexpected = || Problem::unknown("unexpected result of a query");
    let number = |text: &String| text.parse::<u64>().map_err(|_| unexpected());
    let query = |action, sql: &str| control_rows(instance, runtime, action, sql.to_owned());
    let rows = query("read the age of the databases", SERVER_SQL)?;
    let Some([Some(database), Some(age), Some(freeze_max_age), Some(archives)]) =
        rows.first().map(Vec::as_slice)
    else {
        return Err(unexpected());
    };
    let slots = query("list the replication slots", SLOTS_SQL)?;
    let slots = slots.iter().map(|row| match row.as_slice() {
        [Some(name), Some(active), lost, Some(retained)] => Ok(ConsumerSlot {
            name: name.clone(),
            is_active: active == "t",
            is_lost: lost.as_deref() == Some("t"),
            retained_bytes: number(retained)?,
        }),
        _ => Err(unexpected()),
    });
    let subscriptions = query("list the subscriptions", SUBSCRIPTIONS_SQL)?;
    let subscriptions = subscriptions
        .into_iter()
        .filter_map(|mut row| Some((row.pop()??, row.pop()??)));
    let mut findings = Vec::new();
    for (entry, sql) in SERVER_CHECKS {
        let mut rows = query("check the server", sql)?;
        rows.retain(|row| row.get(2).is_none_or(|it| it.as_deref() != Some("t")));
        for row in rows.iter().take(MAX_FINDINGS) {
            let [Some(found), Some(hint), ..] = row.as_slice() else {
                return Err(unexpected());
            };
            findings.push(entry.blocked(found, hint));
        }
    }
    Ok(PrimaryFacts {
        findings,
        asynchronous_subscriptions: subscriptions.collect(),
        oldest_database: Some((database.clone(), number(age)?)),
        autovacuum_freeze_max_age: number(freeze_max_age)?,
        archiver_queue: match archives == "t" && !has_repository {
            true => archiver_queue(instance, runtime)?,
            false => None,
        },
        slots: slots.collect::<Result<_, _>>()?,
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
            .text("read the archiver's statistics", FAILURE_SQL, SQL_TIMEOUT)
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
