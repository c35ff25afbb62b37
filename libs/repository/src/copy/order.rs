//! Arranges the objects that a copy between repositories must transfer into sequential steps:
//!
//! 1. History files and the records of expired and discarded WAL, so that gaps can be distinguished from intentional
//!    deletions.
//! 2. For each full backup, newest first: the WAL since its start, the backup, then its incremental backups. The newest
//!    backup thus becomes restorable first.
//! 3. The older WAL, the WAL of diverged servers, and the dumps.
//!
//! `incarnation` builds the paths of one cluster's objects, which are called keys.

use crate::backup::backup_metadata::BackupMetadata;
use crate::dump::Dump;
use crate::format::layout::IncarnationKey;
use crate::store::ListedObject;
use crate::wal::wal_name::Segment;
use std::collections::BTreeMap;

/// One step of a copy. Steps run sequentially.
#[derive(Debug)]
pub(super) enum CopyStep<'a> {
    /// Objects that are independent of each other.
    Objects(Vec<&'a ListedObject>),
    Backup(&'a BackupMetadata),
    Dump(&'a Dump),
}

impl CopyStep<'_> {
    /// Returns the keys of the objects that count toward this step's progress.
    pub(super) fn keys(&self, incarnation: &IncarnationKey) -> Vec<String> {
        match self {
            CopyStep::Objects(objects) => objects.iter().map(|listed| listed.key.clone()).collect(),
            CopyStep::Backup(entry) => {
                let mut keys: Vec<String> = entry.object_keys(incarnation);
                // `objects` omits the manifest of a backup without a block index (`blocks`).
                keys.extend(entry.blocks.is_none().then(|| incarnation.manifest(&entry.id)));
                keys
            }
            CopyStep::Dump(dump) => (0..dump.parts.len())
                .map(|number| incarnation.dump_part(&dump.id, number))
                .collect(),
        }
    }
}

/// Arranges the work in the order that the module comment describes. `missing` lists the objects that the destination
/// lacks.
pub(super) fn plan_steps<'a>(
    incarnation: &IncarnationKey,
    missing: &[&'a ListedObject],
    backups: &'a [BackupMetadata],
    dumps: &'a [Dump],
) -> Vec<CopyStep<'a>> {
    let missing_under = |dir: String| {
        let dir = format!("{dir}/");
        let found = missing.iter().filter(move |listed| listed.key.starts_with(&dir));
        found.copied().collect::<Vec<&'a ListedObject>>()
    };
    // First come the history files, backup labels, partial segments, records of deleted WAL and restore drill results.
    let first_dirs = [
        incarnation.histories(),
        incarnation.labels(),
        incarnation.partials(),
        incarnation.expired(),
        incarnation.discarded(),
        incarnation.drills(),
    ];
    let mut steps = vec![CopyStep::Objects(
        first_dirs.into_iter().flat_map(missing_under).collect(),
    )];
    // Each chain (a full backup and its incremental backups) is preceded by the remaining WAL since its start.
    let mut wal = missing_under(incarnation.wal());
    for chain in chains_newest_first(backups) {
        let Some(full) = chain.first() else { continue };
        let segment_bytes = full.segment_bytes.max(1);
        let first_segment =
            Segment::numbered(full.timeline, full.start.0 / segment_bytes, segment_bytes).to_string();
        let (since_start, before_start) = wal
            .into_iter()
            .partition(|listed| segment_position(&listed.key) >= segment_position(&first_segment));
        wal = before_start;
        steps.push(CopyStep::Objects(since_start));
        steps.extend(chain.into_iter().map(CopyStep::Backup));
    }
    // Then come the WAL before the oldest backup and the WAL of diverged servers, and finally the dumps.
    wal.extend(missing_under(incarnation.diverged_dir()));
    steps.push(CopyStep::Objects(wal));
    steps.extend(dumps.iter().map(CopyStep::Dump));
    steps
}

/// Returns a segment's name without its timeline, which sorts by WAL position.
fn segment_position(key: &str) -> &str {
    let name = key.rsplit('/').next().unwrap_or_default();
    // The first eight hexadecimal digits are the timeline.
    name.get(8..).unwrap_or_default()
}

/// Groups each full backup with its incremental backups, newest chain first. Within a chain, the oldest backup comes
/// first, because each depends on its predecessors.
fn chains_newest_first(backups: &[BackupMetadata]) -> Vec<Vec<&BackupMetadata>> {
    let mut chains: BTreeMap<(i64, &str), Vec<&BackupMetadata>> = BTreeMap::new();
    for backup in backups {
        let start = chain_start(backups, backup);
        let chain = chains.entry((start.ended_ms, &start.id)).or_default();
        chain.push(backup);
    }
    chains.into_values().rev().collect()
}

/// Returns the oldest ancestor of `backup` among `backups`, or `backup` itself.
fn chain_start<'a>(backups: &'a [BackupMetadata], backup: &'a BackupMetadata) -> &'a BackupMetadata {
    let mut start = backup;
    // The bound guards against a cycle.
    for _ in backups {
        match backups
            .iter()
            .find(|other| Some(&other.id) == start.parent.as_ref())
        {
            Some(parent) => start = parent,
            None => break,
        }
    }
    start
}
