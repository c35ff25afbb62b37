//! Finds what a recovery needs besides its files: limits such as `max_connections`, and the locations of new tablespaces.
//! pgctl can restart its own servers with higher limits, but one that the user starts must have them from the beginning.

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

/// `RM_XLOG_ID` and `XLOG_PARAMETER_CHANGE`.
const PARAMETER_CHANGE: (u8, u8) = (0, 0x60);
/// `RM_REPLORIGIN_ID` and `XLOG_REPLORIGIN_SET`, whose data has the origin's ID after an LSN.
const ORIGIN_SET: (u8, u8) = (19, 0);

#[derive(Debug, Default)]
pub struct ReplayNeeds {
    /// The highest value that the WAL sets for each limit.
    pub limits: BTreeMap<&'static str, u32>,
    /// The replication origins whose progress the WAL sets. No record has the limit for those.
    pub origins: BTreeSet<u16>,
    tablespaces: Vec<CreatedTablespace>,
}

impl ReplayNeeds {
    /// Checks that this machine can replay the creation of each tablespace, after a restore with `mappings`.
    ///
    /// # Errors
    /// Names a location that another server uses, or that is mapped.
    pub fn check_tablespaces(&self, mappings: &[TablespaceMapping]) -> Result<(), TablespaceError> {
        self.tablespaces.iter().try_for_each(|created| {
            let restored = mappings.iter().find(|it| it.oid == created.oid);
            check_creation(
                restored.map(|it| it.to.clone()),
                created.oid,
                &created.location,
                false,
            )
        })
    }
}

fn advanced_origin(record: &[u8]) -> Option<u16> {
    match record_type(record)? {
        ORIGIN_SET => Some(u16::from_le_bytes(*main_data(record)?.0.get(8..)?.first_chunk()?)),
        _ => origin(record),
    }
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
    let mut needs = ReplayNeeds::default();
    let visit = |at: Lsn, record: &[u8]| {
        // The server is refused the whole segment that creates a tablespace.
        needs
            .tablespaces
            .extend(parse_creation(record).filter(|_| at >= plan.start));
        needs.origins.extend(advanced_origin(record));
        let is_change = (plan.start..=last).contains(&at) && record_type(record) == Some(PARAMETER_CHANGE);
        let (data, _) = main_data(record).filter(|_| is_change)?;
        for (name, value) in LIMITS.into_iter().zip(data.chunks_exact(4)) {
            let value = u32::from_le_bytes(*value.first_chunk()?);
            let known = needs.limits.entry(name).or_insert(value);
            *known = value.max(*known);
        }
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
