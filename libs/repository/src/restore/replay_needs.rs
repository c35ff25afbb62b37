//! Reads the WAL that a recovery will replay, to find what the recovery needs besides its files: limits such as
//! `max_connections`, which must be as high as on the primary, and the locations of new tablespaces.
//!
//! pgctl can restart its own servers with higher limits, but a server that the user starts must have them from the
//! beginning.

use crate::backup::backup_metadata::BackupMetadata;
use crate::error::TablespaceError;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::plan_error::PlanError;
use crate::restore::planner::read_archived;
use crate::restore::restore_plan::RestorePlan;
use crate::restore::stop_search::History;
use crate::restore::tablespace_records::{CreatedTablespace, parse_creation};
use crate::restore::tablespaces::{TablespaceMapping, check_creation};
use crate::wal::inventory::Inventory;
use crate::wal::wal_records::{main_data, origin, record_type};
use futures::FutureExt;
use pg_formats::Lsn;
use pg_formats::layout::LIMITS;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// `RM_XLOG_ID` and `XLOG_PARAMETER_CHANGE`.
const PARAMETER_CHANGE: (u8, u8) = (0, 0x60);
/// `RM_REPLORIGIN_ID` and `XLOG_REPLORIGIN_SET`, whose data has the origin's ID after an LSN.
const ORIGIN_SET: (u8, u8) = (19, 0);

/// The requirements that the WAL of one recovery places on the server.
#[derive(Debug, Default)]
pub struct ReplayNeeds {
    /// The highest value that the WAL sets for each limit.
    pub limits: BTreeMap<&'static str, u32>,
    /// The replication origins whose progress the WAL sets. No WAL record states the limit on their number.
    pub origins: BTreeSet<u16>,
    tablespaces: Vec<CreatedTablespace>,
}

impl ReplayNeeds {
    /// Checks that this machine can replay the creation of each tablespace, after a restore with `mappings`.
    ///
    /// # Errors
    /// Names a location that another server uses, or that is mapped.
    pub fn check_tablespaces(&self, mappings: &[TablespaceMapping]) -> Result<(), TablespaceError> {
        let is_temporary = false;
        for created in &self.tablespaces {
            let mapping = mappings.iter().find(|mapping| mapping.oid == created.oid);
            let restored_to = mapping.map(|mapping| mapping.to.clone());
            check_creation(restored_to, created.oid, &created.location, is_temporary)?;
        }
        Ok(())
    }

    /// Adds the needs of the record at `at`. `replayed` is the range of the records that recovery replays.
    fn add_record(&mut self, at: Lsn, record: &[u8], replayed: &RangeInclusive<Lsn>) {
        // A creation after the target counts too, because the server is refused the whole segment that contains it.
        if at >= *replayed.start() {
            self.tablespaces.extend(parse_creation(record));
        }
        self.origins.extend(advanced_origin(record));
        if replayed.contains(&at) && record_type(record) == Some(PARAMETER_CHANGE) {
            self.raise_limits(record);
        }
    }

    /// Raises `limits` to the values in a parameter change record, whose data begins with one 32-bit value for each.
    fn raise_limits(&mut self, record: &[u8]) {
        let Some((data, _)) = main_data(record) else {
            return;
        };
        let (values, _) = data.as_chunks::<4>();
        for (name, value) in LIMITS.into_iter().zip(values) {
            let highest = self.limits.entry(name).or_default();
            *highest = u32::from_le_bytes(*value).max(*highest);
        }
    }
}

/// Returns the replication origin whose progress the record advances, if any.
fn advanced_origin(record: &[u8]) -> Option<u16> {
    if record_type(record)? != ORIGIN_SET {
        return origin(record);
    }
    let (data, _) = main_data(record)?;
    let after_lsn = data.get(size_of::<u64>()..)?;
    Some(u16::from_le_bytes(*after_lsn.first_chunk()?))
}

/// Reads the WAL that `plan` replays. Calls `progress` with the name of each segment.
///
/// # Errors
/// Fails if a segment cannot be read, so that the recovery would fail too.
pub async fn replay_needs(
    repository: &Repository,
    incarnation: &IncarnationKey,
    inventory: &Inventory,
    (plan, backup): (&RestorePlan, &BackupMetadata),
    progress: impl Fn(&str) + Sync,
) -> Result<ReplayNeeds, PlanError> {
    let read = |segment| read_archived(repository, incarnation, segment).boxed();
    let history = History::new(&read, &progress, inventory, plan.timeline);
    let last = plan.last_replayed(backup);
    let replayed = plan.start..=last;
    let mut needs = ReplayNeeds::default();
    let visit = |at: Lsn, record: &[u8]| {
        needs.add_record(at, record, &replayed);
        // The scan continues to the end.
        None::<()>
    };
    let segments = history.index_of(plan.start)..history.index_of(last) + 1;
    let scanned = history.scan(segments, visit).await;
    scanned.map_err(|error| PlanError::UnreadableWal(error.to_string()))?;
    match history.first_unreadable() {
        Some(segment) => Err(PlanError::UnreadableWal(format!(
            "segment {segment} is damaged or missing"
        ))),
        None => Ok(needs),
    }
}
