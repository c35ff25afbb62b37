//! For `pgctl upgrade plan`: sizes the new version's servers for logical replication, and checks what the old server
//! and its machine must provide. `to` is the new major version.

use crate::cutover::reconcile::SUBSCRIBER_LIMITS;
use crate::error::UpgradeError;
use crate::plan::findings::{Severity, check_result};
use crate::plan::method::Method;
use agent_core::catalog::{Entry, plan};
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

/// Runs the capacity checks for the upgrade methods that run both clusters concurrently.
pub(crate) async fn checks(
    session: &dyn SqlSession,
    parameters: &Parameters,
    scale: ClusterScale,
    method: Method,
) -> Result<Vec<Check>, UpgradeError> {
    let low_limits = low_subscriber_limits(session, scale).await?;
    let locks = lack_of_locks(parameters, scale)?;
    let memory = lack_of_memory(parameters)?;
    let retained_wal = excess_of_wal(parameters, scale, wal_rate(session).await?);
    let result = |entry: &Entry, severity: Severity, finding: Option<String>| {
        check_result(entry, severity, Vec::from_iter(finding))
    };
    Ok(vec![
        check_result(plan::ROLLBACK_WORKERS, Severity::Block, low_limits),
        result(plan::LOCKS, Severity::Block, locks),
        result(plan::MEMORY, Severity::Warn, memory),
        result(plan::WAL_RATE, Severity::Warn, retained_wal),
        result(plan::INITIAL_COPY, Severity::Warn, slow_copy(scale, method)),
    ])
}

/// For a rollback, the old cluster must be able to subscribe to every database of the new one. Describes each parameter
/// that is too low for that.
async fn low_subscriber_limits(
    session: &dyn SqlSession,
    scale: ClusterScale,
) -> Result<Vec<String>, UpgradeError> {
    let sql = SUBSCRIBER_LIMITS.replace("$DATABASES", &scale.databases.to_string());
    let mut findings = Vec::new();
    for row in session.rows(&sql).await? {
        let (name, detail): (String, String) = (row.get("name")?, row.get("detail")?);
        findings.push(format!("{name} {detail}"));
    }
    Ok(findings)
}

/// `pg_dump` and `CREATE PUBLICATION` lock every table. That may fill three quarters of the lock table, because
/// applications need the rest. Its size is about `max_locks_per_transaction` times `max_connections`.
fn lack_of_locks(parameters: &Parameters, scale: ClusterScale) -> Result<Option<String>, UpgradeError> {
    let connections = parameters.get("max_connections")?.max(1);
    let needed = (scale.tables * 4 / 3).div_ceil(connections);
    let current = parameters.get("max_locks_per_transaction")?;
    Ok((current < needed).then(|| {
        format!(
            "max_locks_per_transaction is {current}, but {} tables need {needed}; run \"pgctl config set \
             postgres.max_locks_per_transaction={needed}\"",
            scale.tables
        )
    }))
}

/// The new server allocates its own shared buffers.
fn lack_of_memory(parameters: &Parameters) -> Result<Option<String>, UpgradeError> {
    let shared_buffers_bytes = parameters.get("shared_buffers")? * parameters.get("block_size")?;
    Ok(match available_memory() {
        Some(available) if available >= shared_buffers_bytes => None,
        Some(available) => Some(format!(
            "shared_buffers is {}, and {} are available",
            Size(shared_buffers_bytes),
            Size(available)
        )),
        None => Some("could not read the available memory".to_owned()),
    })
}

/// Estimates how much WAL the replication slots retain during the initial copy, and compares that with their limit.
fn excess_of_wal(parameters: &Parameters, scale: ClusterScale, wal_bytes_per_second: u64) -> Option<String> {
    // Without a limit, the parameter is -1, which `Parameters` leaves out.
    let limit_mib = *parameters.0.get("max_slot_wal_keep_size")?;
    let limit = limit_mib << 20;
    let retained = wal_bytes_per_second.saturating_mul(scale.bytes / COPY_BYTES_PER_SECOND);
    (retained > limit).then(|| {
        format!(
            "at {} per second, the initial copy may retain {} of WAL; the limit is {}; run \
             \"pgctl config set slot_budget_bytes={}\"",
            Size(wal_bytes_per_second),
            Size(retained),
            Size(limit),
            retained.saturating_mul(2)
        )
    })
}

/// Copying rows is slow above 10 GiB, or above 1,000 tables in a database.
fn slow_copy(scale: ClusterScale, method: Method) -> Option<String> {
    let is_large = scale.bytes > 10 << 30 || scale.tables > 1_000;
    (is_large && method == Method::CopyRows).then(|| {
        format!(
            "{} in up to {} tables per database",
            Size(scale.bytes),
            scale.tables
        )
    })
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
    fn retained_wal_counts_only_against_a_limit() {
        // The copy takes 100 seconds.
        let scale = ClusterScale {
            bytes: 100 * COPY_BYTES_PER_SECOND,
            ..ClusterScale::default()
        };
        let limited = Parameters([("max_slot_wal_keep_size".to_owned(), 100)].into());
        assert_eq!(excess_of_wal(&limited, scale, 1 << 20), None);
        assert!(excess_of_wal(&limited, scale, 2 << 20).is_some());
        assert_eq!(excess_of_wal(&Parameters(BTreeMap::new()), scale, 2 << 20), None);
    }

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
