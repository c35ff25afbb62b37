//! Reads an [`Inventory`], the list of archived WAL, from a repository. It covers one incarnation (one cluster name and
//! system identifier), and has the segments, the timeline histories, and the records of WAL that retention has deleted,
//! that a node has discarded without archiving, or that is known to be damaged.

use super::Inventory;
use crate::damage::Damage;
use crate::error::Error;
use crate::format::envelope::HEADER_MAX;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::ListedObject;
use crate::wal::discarded_wal::discarded_wal_records;
use crate::wal::listing::CONCURRENCY;
use crate::wal::wal_name::{Segment, WalName};
use agent_core::timeline_mark::TimelineMark;
use futures::{StreamExt, TryStreamExt};
use pg_formats::{Lsn, TimelineHistory, TimelineId};
use std::collections::BTreeMap;

/// PostgreSQL's default segment size, used if no archived segment shows another.
const DEFAULT_SEGMENT_BYTES: u64 = 16 << 20;

/// An object of up to this size is assumed to be truncated, so its header is not read.
const TRUNCATED_BYTES: u64 = HEADER_MAX as u64 / 16;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ListedSegment {
    segment: Segment,
    modified_ms: i64,
    stored_bytes: u64,
}

/// Lists all archived WAL of an incarnation.
///
/// # Errors
/// Fails if the listing fails or a history file cannot be read.
pub async fn inventory(repository: &Repository, incarnation: &IncarnationKey) -> Result<Inventory, Error> {
    let mut listed_segments = Vec::new();
    let visit = |listed: ListedObject| {
        if let Some(segment) = listed.key.rsplit('/').next().and_then(Segment::parse) {
            listed_segments.push(ListedSegment {
                segment,
                modified_ms: listed.modified_ms,
                stored_bytes: listed.bytes,
            });
        }
    };
    repository.store.list_each(&incarnation.wal(), visit).await?;
    listed_segments.sort_unstable();
    let segment_bytes = read_segment_size(repository, incarnation, &listed_segments).await?;
    let mut inventory = without_segments(repository, incarnation, segment_bytes).await?;
    for listed in listed_segments {
        inventory.insert(listed.segment, listed.modified_ms, listed.stored_bytes);
    }
    Ok(inventory)
}

/// Reads the segment size from the first intact header. Damage is an error only if there is none.
async fn read_segment_size(
    repository: &Repository,
    incarnation: &IncarnationKey,
    oldest_first: &[ListedSegment],
) -> Result<u64, Error> {
    let mut damage = None;
    // Start with the newest, because retention may be deleting the oldest.
    for listed in oldest_first.iter().rev() {
        if listed.stored_bytes <= TRUNCATED_BYTES {
            continue;
        }
        match repository.header(&incarnation.segment(listed.segment)).await {
            Ok(header) => return Ok(header.bytes),
            Err(error) if error.is_missing() => {}
            Err(error @ Error::Damaged { .. }) => damage = Some(error),
            Err(error) => return Err(error),
        }
    }
    match damage {
        Some(error) => Err(error),
        None => Ok(DEFAULT_SEGMENT_BYTES),
    }
}

/// Returns an inventory with the histories and the records of expired and discarded WAL, but no segments.
pub(crate) async fn without_segments(
    repository: &Repository,
    incarnation: &IncarnationKey,
    segment_bytes: u64,
) -> Result<Inventory, Error> {
    if !segment_bytes.is_power_of_two() || !(1 << 20..=1 << 30).contains(&segment_bytes) {
        let why = format!("invalid WAL segment size: {segment_bytes} bytes");
        return Err(repository.damaged(&incarnation.wal(), why));
    }
    let mut inventory = Inventory {
        segment_bytes,
        ..Inventory::default()
    };
    inventory.expired = crate::retention::expiry::expired_wal(repository, incarnation).await?;
    (inventory.discarded, inventory.damaged_discard_records) =
        discarded_wal_records(repository, incarnation).await?;
    inventory.damaged = damaged_segments(repository, incarnation, segment_bytes).await?;
    let listed = repository.list(&incarnation.histories()).await?;
    let reads = futures::stream::iter(listed).map(|listed| read_history(repository, incarnation, listed));
    let mut reads = reads.buffered(CONCURRENCY);
    while let Some(read) = reads.try_next().await? {
        if let Some((history, mark)) = read {
            inventory.marks.insert(history.timeline, mark);
            inventory.histories.insert(history.timeline, history);
        }
    }
    Ok(inventory)
}

/// Maps each damaged segment to the LSN up to which it is valid, or to `None` if none of it is.
async fn damaged_segments(
    repository: &Repository,
    incarnation: &IncarnationKey,
    segment_bytes: u64,
) -> Result<BTreeMap<(TimelineId, u64), Option<Lsn>>, Error> {
    let mut damaged: BTreeMap<(TimelineId, u64), Option<Lsn>> = BTreeMap::new();
    for mark in crate::damage::marks(repository, incarnation).await? {
        // A damage mark is an object that names a damaged one. It has no `object` once that is repaired or deleted.
        let Some(key) = mark.object else { continue };
        let segment = key.rsplit('/').next().and_then(Segment::parse);
        let Some(segment) = segment.filter(|it| incarnation.segment(*it) == key) else {
            continue;
        };
        let valid_until = match mark.damage {
            Damage::Total => None,
            Damage::InvalidFrom(at) => Some(at),
            Damage::Unreadable => continue,
        };
        // Of several marks for one segment, the worst counts. `None` sorts first.
        damaged
            .entry((segment.timeline, segment.number(segment_bytes)))
            .and_modify(|known| *known = valid_until.min(*known))
            .or_insert(valid_until);
    }
    Ok(damaged)
}

/// A timeline history file, and the comment in it that identifies the promotion, if there is one.
pub(crate) type HistoryFile = (TimelineHistory, Option<TimelineMark>);

/// Reads a history file through the cache. Returns `None` if `listed` is not one.
async fn read_history(
    repository: &Repository,
    incarnation: &IncarnationKey,
    listed: ListedObject,
) -> Result<Option<HistoryFile>, Error> {
    let Some(name @ WalName::History(timeline)) = listed.key.rsplit('/').next().and_then(WalName::parse)
    else {
        return Ok(None);
    };
    if let Some(cached) = repository.cache.histories.get(&listed) {
        return Ok(Some(cached));
    }
    let fetched = repository.for_inspection().get_wal(incarnation, name).await?;
    let text = String::from_utf8_lossy(&fetched.content);
    let history = TimelineHistory::parse(timeline, &text)
        .ok_or_else(|| repository.damaged(&listed.key, "invalid timeline history file"))?;
    let file = (history, TimelineMark::find(timeline, &text));
    repository.cache.histories.insert(listed, file.clone());
    Ok(Some(file))
}
