//! For `pgctl upgrade plan`: sizes the new version's servers for logical replication, and checks what the old server
//! and its machine must provide. `to` is the new major version.

use crate::cutover::reconcile::SUBSCRIBER_LIMITS;
use crate::error::UpgradeError;
use crate::plan::findings::{Severity, check_result};
use agent_core::catalog::plan;
use agent_ports::SqlSession;
use pg_formats::Lsn;
use proto::upgrade::Check;
use std::collections::BTreeMap;
use std::time::Duration;
use units::Size;

/// One apply worker and two table synchronization workers.
const WORKERS_PER_DATABASE: u64 = 3;
/// The new servers are sized for at least this many databases, which leaves headroom for those created during the
/// upgrade.
const MIN_DATABASES: u64 = 12;
/// A cautious rate for copying rows into indexed tables.
const COPY_BYTES_PER_SECOND: u64 = 20 << 20;
const WAL_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// The size of the old cluster, as measured by the plan.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ClusterScale {
    pub databases: u64,
    pub bytes: u64,
    /// The largest number of tables in any database.
    pub tables: u64,
    /// The largest number of relations in any database, including indexes and TOAST tables.
    pub relations: u64,
}

/// The old server's integer parameters, in their own units. Those with a negative value are left out.
pub(crate) struct Parameters(BTreeMap<String, u64>);

impl Parameters {
    pub async fn read(session: &dyn SqlSession) -> Result<Parameters, UpgradeError> {
        let sql = "SELECT name, setting FROM pg_settings WHERE vartype = 'integer' AND setting ~ '^[0-9]+$'";
        let mut parameters = BTreeMap::new();
        for row in session.rows(sql).await? {
            parameters.insert(row.get::<String>("name")?, row.get::<u64>("setting")?);
        }
        Ok(Parameters(parameters))
    }

    fn get(&self, name: &'static str) -> Result<u64, UpgradeError> {
        let value = self.0.get(name).copied();
        value.ok_or(UpgradeError::MissingParameter(name))
    }

    /// Returns the minimum parameter values for the new servers. None is lower than on the old server.
    pub fn for_new_servers(
        &self,
        scale: ClusterScale,
        to: u32,
    ) -> Result<BTreeMap<String, u64>, UpgradeError> {
        let mut minimums = default_parameters(scale.databases, to);
        // The schema is loaded in one transaction, which locks each relation, and its types and constraints. So allow
        // four locks per relation. The lock table holds about `max_locks_per_transaction` times `max_connections`.
        let locks = (4 * scale.relations).div_ceil(self.get("max_connections")?.max(1));
        minimums.insert("max_locks_per_transaction".to_owned(), locks);
        for (name, value) in &mut minimums {
            *value = self.0.get(name).map_or(*value, |old| (*old).max(*value));
            // PostgreSQL 19 needs twice the value of earlier versions to hold as many locks.
            if to == 19 && name == "max_locks_per_transaction" {
                *value *= 2;
            }
        }
        Ok(minimums)
    }
}

/// Returns the minimum parameter values that depend only on the number of databases.
pub(crate) fn default_parameters(databases: u64, to: u32) -> BTreeMap<String, u64> {
    let workers = databases.max(MIN_DATABASES) * WORKERS_PER_DATABASE;
    // The added constants are headroom beyond the upgrade's own workers. The limit on origins is new in PostgreSQL 18.
    let origins = (to >= 18).then_some(("max_active_replication_origins", workers + 16));
    let always = [
        ("max_logical_replication_workers", workers),
        ("max_worker_processes", workers + 8),
        ("max_replication_slots", workers + 16),
        ("max_wal_senders", workers + 16),
    ];
    let all = always.into_iter().chain(origins);
    all.map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Runs the capacity checks for the upgrade methods that run both clusters concurrently. `copies_files` is set if the
/// initial copy is a base backup instead of a copy of the rows.
pub(crate) async fn checks(
    session: &dyn SqlSession,
    parameters: &Parameters,
    scale: ClusterScale,
    copies_files: bool,
) -> Result<Vec<Check>, UpgradeError> {
    // Each block below finds the problems for one check, and the list at the end turns them into results.
    //
    // For a rollback, the old cluster must be able to subscribe to every database of the new one. The query returns
    // each parameter that is too low for that.
    let sql = SUBSCRIBER_LIMITS.replace("$DATABASES", &scale.databases.to_string());
    let low_subscriber_limits = session.rows(&sql).await?.read(|row| {
        let (name, detail): (String, String) = (row.get("name")?, row.get("detail")?);
        Ok(format!("{name} {detail}"))
    })?;

    // `pg_dump` and `CREATE PUBLICATION` lock every table. That may fill three quarters of the lock table, because
    // applications need the rest. Its size is about `max_locks_per_transaction` times `max_connections`.
    let connections = parameters.get("max_connections")?.max(1);
    let needed_locks = (scale.tables * 4 / 3).div_ceil(connections);
    let current_locks = parameters.get("max_locks_per_transaction")?;
    let lacks_locks = (current_locks < needed_locks).then(|| {
        format!(
            "max_locks_per_transaction is {current_locks}, but {} tables need {needed_locks}; run \"pgctl config set \
             postgres.max_locks_per_transaction={needed_locks}\"",
            scale.tables
        )
    });

    // The new server allocates its own shared buffers. `shared_buffers` is counted in blocks.
    let shared_buffers_bytes = parameters.get("shared_buffers")? * parameters.get("block_size")?;
    let lacks_memory = match available_memory() {
        Some(available) if available >= shared_buffers_bytes => None,
        Some(available) => Some(format!(
            "shared_buffers is {}, and {} are available",
            Size(shared_buffers_bytes),
            Size(available)
        )),
        None => Some("could not read the available memory".to_owned()),
    };

    // Estimate how much WAL the replication slots retain during the initial copy.
    let wal_bytes_per_second = wal_rate(session).await?;
    let retained_wal_bytes = wal_bytes_per_second.saturating_mul(scale.bytes / COPY_BYTES_PER_SECOND);
    // Convert the limit from MiB to bytes. Without a limit, the parameter is -1, which `Parameters` leaves out.
    let budget = parameters.0.get("max_slot_wal_keep_size").map(|mib| mib << 20);
    let exceeds_budget = budget
        .filter(|budget| retained_wal_bytes > *budget)
        .map(|budget| {
            format!(
                "at {} per second, the initial copy may retain {} of WAL; the limit is {}; run \
                 \"pgctl config set slot_budget_bytes={}\"",
                Size(wal_bytes_per_second),
                Size(retained_wal_bytes),
                Size(budget),
                retained_wal_bytes.saturating_mul(2)
            )
        });

    // Copying rows is slow above 10 GiB, or above 1,000 tables in a database.
    let is_large = !copies_files && (scale.bytes > 10 << 30 || scale.tables > 1_000);
    let slow_copy = is_large.then(|| {
        format!(
            "{} in up to {} tables per database",
            Size(scale.bytes),
            scale.tables
        )
    });

    Ok(vec![
        check_result(plan::ROLLBACK_WORKERS, Severity::Block, low_subscriber_limits),
        check_result(plan::LOCKS, Severity::Block, lacks_locks.into_iter().collect()),
        check_result(plan::MEMORY, Severity::Warn, lacks_memory.into_iter().collect()),
        check_result(
            plan::WAL_RATE,
            Severity::Warn,
            exceeds_budget.into_iter().collect(),
        ),
        check_result(
            plan::INITIAL_COPY,
            Severity::Warn,
            slow_copy.into_iter().collect(),
        ),
    ])
}

/// Returns this machine's available memory in bytes. `/proc/meminfo` states it in KiB.
fn available_memory() -> Option<u64> {
    let text = limits::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    Some(line.trim_end_matches("kB").trim().parse::<u64>().ok()? << 10)
}

/// Measures the current WAL rate, in bytes per second.
async fn wal_rate(session: &dyn SqlSession) -> Result<u64, UpgradeError> {
    let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN coalesce(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) \
               ELSE pg_current_wal_lsn() END";
    let first: Lsn = session.rows(sql).await?.value()?;
    tokio::time::sleep(WAL_SAMPLE_INTERVAL).await;
    let second: Lsn = session.rows(sql).await?.value()?;
    // The samples are half a second apart.
    Ok(second.bytes_since(first) * 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_parameters_scale_and_never_decrease() {
        let old = [
            ("max_connections", 100),
            ("max_wal_senders", 500),
            ("max_locks_per_transaction", 64),
        ];
        let old = Parameters(old.map(|(name, value)| (name.to_owned(), value)).into());
        let scale = ClusterScale {
            databases: 50,
            relations: 100_000,
            ..ClusterScale::default()
        };
        let large = old.for_new_servers(scale, 18).expect("complete");
        assert_eq!(large["max_logical_replication_workers"], 150);
        assert!(large["max_active_replication_origins"] > 150);
        assert_eq!(
            (large["max_wal_senders"], large["max_locks_per_transaction"]),
            (500, 4_000)
        );
        let small = old
            .for_new_servers(ClusterScale::default(), 17)
            .expect("complete");
        assert_eq!(small["max_locks_per_transaction"], 64);
        assert!(!small.contains_key("max_active_replication_origins"));
    }
}
