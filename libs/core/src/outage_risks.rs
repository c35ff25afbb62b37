//! Conditions of a working node that end in an outage or a loss unless an operator acts.
//!
//! A failover helps with none of them, so they are only reported.

use crate::catalog::check;
use crate::reason::Reason;
use std::time::Duration;
use units::Size;

/// The transaction age that causes a warning. PostgreSQL stops assigning transaction IDs at about 2.1 billion.
pub const WARNING_AGE: u64 = 1_000_000_000;
/// The number of transactions that autovacuum may take once it has begun to prevent wraparound.
pub const AUTOVACUUM_MARGIN: u64 = 100_000_000;
/// How long a WAL file may wait while the archiver's last attempt has failed.
pub const FAILING_ARCHIVER_DELAY: Duration = Duration::from_secs(10);
/// How long a WAL file may wait otherwise.
pub const ARCHIVER_DELAY: Duration = Duration::from_secs(300);

/// What the agent has read from a primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PrimaryFacts {
    /// The database with the oldest unfrozen transaction or multixact ID, and the age of that ID.
    pub oldest_database: Option<(String, u64)>,
    pub autovacuum_freeze_max_age: u64,
    /// The WAL files that wait for the operator's own `archive_command` or `archive_library`.
    pub archiver_queue: Option<ArchiverQueue>,
    /// The replication slots that do not belong to pgctl.
    pub slots: Vec<ConsumerSlot>,
    /// The enabled subscriptions whose commits wait for no standby, although other commits do. Each has its quoted
    /// name and its database.
    pub asynchronous_subscriptions: Vec<(String, String)>,
    /// The results of the [checks](crate::server_checks) that `pgctl doctor` runs too.
    pub findings: Vec<Reason>,
    /// `max_slot_wal_keep_size`.
    pub slot_budget_bytes: u64,
    /// The free space on the WAL volume, if it is known.
    pub free_bytes: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiverQueue {
    pub files: usize,
    pub oldest_age: Duration,
    /// The file of the archiver's last attempt, if that has failed.
    pub failed_file: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerSlot {
    pub name: String,
    pub is_active: bool,
    pub is_lost: bool,
    pub retained_bytes: u64,
}

/// Returns the risk that the certificate in `file` expires at the time `end`.
#[must_use]
pub fn expiring_certificate(file: &str, end: &str) -> Reason {
    check::CERTIFICATES_LAST.blocked(
        format!("certificate \"{file}\" expires at {end}"),
        "Renew it, and run \"pgctl reload\".",
    )
}

/// Returns the check that fails when the primary's facts cannot be read, for the reason `why`.
#[must_use]
pub fn unknown_risks(why: &str) -> Reason {
    check::RISKS_ARE_KNOWN.blocked(
        format!("wraparound, archiving, slots and subscriptions are not checked: {why}"),
        "Check the server log, and look for locks on system catalogs.",
    )
}

/// A publisher never sends a confirmed change again, even if a failover has discarded it here.
fn subscription_risk((name, database): &(String, String)) -> Reason {
    check::SUBSCRIPTIONS_ARE_SAFE.blocked(
        format!("subscription {name} confirms changes before a standby has them"),
        format!(
            "In database \"{database}\", run \"ALTER SUBSCRIPTION {name} SET (synchronous_commit = on)\"."
        ),
    )
}

impl PrimaryFacts {
    /// Returns a blocked check for each risk.
    #[must_use]
    pub fn risks(&self) -> Vec<Reason> {
        let slots = self.slots.iter().filter_map(|slot| self.slot_risk(slot));
        let subscriptions = self.asynchronous_subscriptions.iter().map(subscription_risk);
        let others = [self.wraparound_risk(), self.archiver_risk()]
            .into_iter()
            .flatten();
        others
            .chain(subscriptions)
            .chain(slots)
            .chain(self.findings.clone())
            .collect()
    }

    fn wraparound_risk(&self) -> Option<Reason> {
        let (database, age) = self.oldest_database.as_ref()?;
        let limit = WARNING_AGE.max(self.autovacuum_freeze_max_age + AUTOVACUUM_MARGIN);
        (*age > limit).then(|| {
            check::WRAPAROUND_IS_DISTANT.blocked(format!(
                    "database \"{database}\" was last frozen {} million transactions ago; PostgreSQL rejects writes \
                     at about 2144 million",
                    age / 1_000_000
                ), "End old transactions and prepared transactions, and drop abandoned replication slots. Then run \
                 VACUUM in every database. A failover does not help.")
        })
    }

    fn archiver_risk(&self) -> Option<Reason> {
        let queue = self.archiver_queue.as_ref()?;
        let (limit, cause) = match &queue.failed_file {
            Some(file) => (FAILING_ARCHIVER_DELAY, format!("archiving of \"{file}\" fails")),
            None => (
                ARCHIVER_DELAY,
                "archiving is slow, hung or unconfigured".to_owned(),
            ),
        };
        (queue.oldest_age > limit).then(|| {
            check::WAL_IS_ARCHIVED.blocked(format!("{cause}; files waiting: {}", queue.files), "Check \"archive_command\" and the server log. Waiting WAL is in no backup, and fills the disk.")
        })
    }

    fn slot_risk(&self, slot: &ConsumerSlot) -> Option<Reason> {
        let (name, retained) = (&slot.name, slot.retained_bytes);
        let drop = format!("run \"SELECT pg_drop_replication_slot('{name}')\" on the primary");
        // Each limit is reported when half of it is used.
        let fills_disk = self.free_bytes.filter(|free| retained > *free);
        let (state, remedy) = match (slot.is_lost, fills_disk) {
            (true, _) => (
                "is invalidated, so its consumer cannot continue".to_owned(),
                format!("Set up its consumer again, or {drop}."),
            ),
            (false, Some(free)) => (
                format!(
                    "retains {} of WAL, and only {} is free",
                    Size(retained),
                    Size(free)
                ),
                format!("Let its consumer catch up, or {drop}."),
            ),
            (false, None) if !slot.is_active && retained > self.slot_budget_bytes / 2 => (
                format!(
                    "is inactive and retains {} of WAL; it is invalidated at {}",
                    Size(retained),
                    Size(self.slot_budget_bytes)
                ),
                format!("Reconnect its consumer, increase \"slot_budget_bytes\", or {drop}."),
            ),
            (false, None) => return None,
        };
        let found = format!("replication slot \"{name}\" {state}");
        Some(check::CONSUMERS_KEEP_UP.blocked(found, remedy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(facts: &PrimaryFacts) -> Vec<String> {
        facts.risks().into_iter().map(|reason| reason.id).collect()
    }

    #[test]
    fn wraparound_is_reported_once_autovacuum_should_have_prevented_it() {
        for (age, freeze_max_age, is_reported) in [
            (900_000_000, 200_000_000, false),
            (1_100_000_000, 200_000_000, true),
            (1_550_000_000, 1_500_000_000, false),
            (2_140_000_000, 2_000_000_000, true),
        ] {
            let facts = PrimaryFacts {
                oldest_database: Some(("shop".to_owned(), age)),
                autovacuum_freeze_max_age: freeze_max_age,
                ..PrimaryFacts::default()
            };
            assert_eq!(ids(&facts) == ["wraparound-is-distant"], is_reported, "{age}");
        }
    }

    #[test]
    fn a_failing_archiver_is_reported_sooner_than_a_slow_one() {
        for (seconds, has_failed, is_reported) in [
            (2, true, false),
            (20, true, true),
            (20, false, false),
            (400, false, true),
        ] {
            let facts = PrimaryFacts {
                archiver_queue: Some(ArchiverQueue {
                    files: 1,
                    oldest_age: Duration::from_secs(seconds),
                    failed_file: has_failed.then(|| "00000002.history".to_owned()),
                }),
                ..PrimaryFacts::default()
            };
            assert_eq!(ids(&facts) == ["wal-is-archived"], is_reported, "{seconds} s");
        }
    }

    #[test]
    fn a_slot_is_reported_before_it_is_lost_or_fills_the_disk() {
        for (is_active, is_lost, retained_bytes, free_bytes, is_reported) in [
            (false, false, 40, Some(1_000), false),
            (false, false, 60, None, true),
            (true, false, 60, Some(1_000), false),
            (true, false, 30, Some(20), true),
            (false, true, 0, Some(1_000), true),
        ] {
            let slot = ConsumerSlot {
                name: "cdc".to_owned(),
                is_active,
                is_lost,
                retained_bytes,
            };
            let facts = PrimaryFacts {
                slots: vec![slot],
                slot_budget_bytes: 100,
                free_bytes,
                ..PrimaryFacts::default()
            };
            assert_eq!(ids(&facts) == ["consumers-keep-up"], is_reported, "{facts:?}");
        }
    }
}
