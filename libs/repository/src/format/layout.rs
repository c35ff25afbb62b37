//! Builds object keys, the paths of objects in a repository, as specified in `docs/repository.md`.
//!
//! Most methods come in pairs: one returns a directory (`backups`), and the other the key of one object in it
//! (`backup`). The paths are part of the stored format, so unusual names such as `mended` and `given-up` cannot change.
//!
//! Retention deletes in steps, which it records as markers under `expiring/`. A tombstone schedules a backup for
//! deletion, and a deletion marker says that the deletion has begun. WAL marks and auxiliary markers schedule the
//! deletion of WAL and of other objects.

use crate::wal::wal_name::Segment;
use pg_formats::{SystemId, TimelineId};
use std::fmt;

/// The key of the object that marks a store as a repository and holds its ID.
pub(crate) const MARKER: &str = "repository.json";

/// Identifies an incarnation, that is, the backups and WAL of one cluster name and system identifier, and builds the
/// keys of its objects. Each incarnation has its own key prefix, so WAL of different incarnations never mixes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IncarnationKey {
    cluster: String,
    incarnation: String,
}

impl fmt::Display for IncarnationKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.cluster, self.incarnation)
    }
}

impl IncarnationKey {
    /// Returns the incarnation with system identifier `system_id` of the cluster named `cluster`.
    #[must_use]
    pub fn new(cluster: &str, system_id: SystemId) -> IncarnationKey {
        IncarnationKey {
            cluster: cluster.to_owned(),
            incarnation: system_id.to_string(),
        }
    }

    /// Builds the key from the two directory names of its path.
    #[must_use]
    pub fn from_parts(cluster: &str, incarnation: &str) -> IncarnationKey {
        IncarnationKey {
            cluster: cluster.to_owned(),
            incarnation: incarnation.to_owned(),
        }
    }

    /// Returns the incarnation that the object `key` belongs to.
    #[must_use]
    pub(crate) fn from_object_key(key: &str) -> Option<IncarnationKey> {
        let mut components = key.split('/');
        let (cluster, incarnation) = (components.next()?, components.next()?);
        components.next()?;
        Some(IncarnationKey {
            cluster: cluster.to_owned(),
            incarnation: incarnation.to_owned(),
        })
    }

    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the incarnation's name, which is its system identifier.
    #[must_use]
    pub fn incarnation(&self) -> &str {
        &self.incarnation
    }

    pub(crate) fn wal(&self) -> String {
        format!("{self}/wal")
    }

    pub(crate) fn segment(&self, segment: Segment) -> String {
        format!(
            "{self}/wal/{:08X}/{:08X}/{segment}",
            segment.timeline.0, segment.log
        )
    }

    /// The directory for one 4 GiB range of WAL. `log` is the upper half of the range's LSNs.
    pub(crate) fn wal_directory(&self, timeline: TimelineId, log: u64) -> String {
        format!("{self}/wal/{:08X}/{log:08X}", timeline.0)
    }

    /// The key of the segment with the file name `name`. The name's first eight digits are the timeline, and the next
    /// eight are the upper half of its LSNs.
    pub(crate) fn segment_key(&self, name: &str) -> String {
        let part = |range: std::ops::Range<usize>| name.get(range).unwrap_or_default();
        format!("{self}/wal/{}/{}/{name}", part(0..8), part(8..16))
    }

    /// The directory of the backup history files (`.backup`) that the server archives.
    pub(crate) fn labels(&self) -> String {
        format!("{self}/labels")
    }

    pub(crate) fn partials(&self) -> String {
        format!("{self}/partial")
    }

    pub(crate) fn histories(&self) -> String {
        format!("{self}/history")
    }

    pub(crate) fn history(&self, timeline: TimelineId) -> String {
        format!("{self}/history/{:08X}.history", timeline.0)
    }

    pub(crate) fn label(&self, name: &str) -> String {
        format!("{self}/labels/{name}")
    }

    /// The key of a partial segment. Its content can legitimately differ between nodes, so each node has its own.
    pub(crate) fn partial(&self, name: &str, node: &str, hash: &str) -> String {
        format!("{self}/partial/{name}/{node}-{}", short_hash(hash))
    }

    /// The key of a segment past the point where the cluster left its timeline.
    pub(crate) fn diverged(&self, name: &str, node: &str, hash: &str) -> String {
        format!("{self}/diverged/{node}/{name}-{}", short_hash(hash))
    }

    /// The key for content that is damaged or conflicts with an existing object.
    pub(crate) fn quarantine(&self, name: &str, node: &str, hash: &str) -> String {
        format!("{self}/quarantine/{node}/{name}-{}", short_hash(hash))
    }

    pub(crate) fn quarantines(&self) -> String {
        format!("{self}/quarantine")
    }

    pub(crate) fn diverged_dir(&self) -> String {
        format!("{self}/diverged")
    }

    pub(crate) fn auxiliary_markers(&self) -> String {
        format!("{self}/expiring/beside")
    }

    /// The key of the marker that schedules the deletion of an auxiliary item, such as a quarantined object or a drill
    /// result. `beside` in the path means auxiliary.
    pub(crate) fn auxiliary_marker(&self, name: &str) -> String {
        format!("{self}/expiring/beside/{name}")
    }

    pub(crate) fn repair_records(&self) -> String {
        format!("{self}/mended")
    }

    /// The key of the record that notes which content replaced the damaged object `key`. `mended` in the path means
    /// repaired.
    pub(crate) fn repair_record(&self, key: &str) -> String {
        let prefix = format!("{self}/");
        format!("{self}/mended/{}", key.strip_prefix(&prefix).unwrap_or(key))
    }

    pub(crate) fn backups(&self) -> String {
        format!("{self}/backups")
    }

    /// The key of a backup's metadata.
    pub(crate) fn backup(&self, id: &str) -> String {
        format!("{self}/backups/{id}/backup")
    }

    /// The key of a large backup's metadata without its part list.
    pub(crate) fn outline(&self, id: &str) -> String {
        format!("{self}/backups/{id}/outline")
    }

    /// The directory of the markers of the attempts at a backup that reuse stored blocks.
    pub(crate) fn attempts(&self, id: &str) -> String {
        format!("{self}/backups/{id}/attempts")
    }

    pub(crate) fn manifest(&self, id: &str) -> String {
        format!("{self}/backups/{id}/manifest")
    }

    /// The key of one of the numbered objects that hold a backup's content.
    pub(crate) fn part(&self, id: &str, number: usize) -> String {
        format!("{self}/backups/{id}/parts/{number:06}")
    }

    /// The key of a part's block index.
    pub(crate) fn index(&self, id: &str, number: usize) -> String {
        format!("{self}/backups/{id}/index/{number:06}")
    }

    /// The key of a backup's file list.
    pub(crate) fn files(&self, id: &str) -> String {
        format!("{self}/backups/{id}/files")
    }

    /// The directory with all objects of a backup.
    pub(crate) fn backup_dir(&self, id: &str) -> String {
        format!("{self}/backups/{id}")
    }

    /// The directory of the data keys, which encrypt the objects and are themselves encrypted with the repository key.
    #[must_use]
    pub fn keys(&self) -> String {
        format!("{self}/keys")
    }

    pub(crate) fn pins(&self) -> String {
        format!("{self}/pins")
    }

    pub(crate) fn damage_marks(&self) -> String {
        format!("{self}/damaged")
    }

    /// The key of a pin, which exempts a backup from retention.
    pub(crate) fn pin(&self, backup: &str, name: &str) -> String {
        format!("{self}/pins/{backup}/{name}")
    }

    pub(crate) fn tombstones(&self) -> String {
        format!("{self}/expiring/backups")
    }

    /// The key of the marker that schedules a backup for deletion.
    pub(crate) fn tombstone(&self, backup: &str) -> String {
        format!("{self}/expiring/backups/{backup}")
    }

    pub(crate) fn deletion_markers(&self) -> String {
        format!("{self}/expiring/begun")
    }

    /// The key of the marker that a backup's deletion has begun. The backup can no longer be pinned.
    pub(crate) fn deletion_marker(&self, backup: &str) -> String {
        format!("{self}/expiring/begun/{backup}")
    }

    pub(crate) fn wal_marks(&self) -> String {
        format!("{self}/expiring/wal")
    }

    /// The key of a marker that schedules WAL for deletion.
    pub(crate) fn wal_mark(&self, name: &str) -> String {
        format!("{self}/expiring/wal/{name}")
    }

    /// The directory for records of WAL that retention has deleted.
    pub(crate) fn expired(&self) -> String {
        format!("{self}/expired")
    }

    pub(crate) fn expired_record(&self, name: &str) -> String {
        format!("{self}/expired/{name}")
    }

    pub(crate) fn discarded(&self) -> String {
        format!("{self}/given-up")
    }

    /// The key of a record of WAL that a node discarded without archiving it.
    pub(crate) fn discarded_record(&self, name: &str) -> String {
        format!("{self}/given-up/{name}")
    }

    pub(crate) fn dumps(&self) -> String {
        format!("{self}/dumps")
    }

    /// The key of a logical dump's metadata.
    pub(crate) fn dump(&self, id: &str) -> String {
        format!("{self}/dumps/{id}/dump")
    }

    pub(crate) fn dump_part(&self, id: &str, number: usize) -> String {
        format!("{self}/dumps/{id}/parts/{number:06}")
    }

    pub(crate) fn drills(&self) -> String {
        format!("{self}/drills")
    }

    /// The key of the result of a restore drill (a test restore).
    pub(crate) fn drill(&self, id: &str) -> String {
        format!("{self}/drills/{id}")
    }

    /// The key of the object that names the incarnation that replaced this one.
    pub(crate) fn successor(&self) -> String {
        format!("{self}/successor")
    }

    /// The key of the record that identifies the current encryption key.
    pub(crate) fn encryption(&self) -> String {
        format!("{self}/encryption")
    }

    pub(crate) fn cluster_records(&self) -> String {
        format!("{self}/configuration")
    }

    /// The key of one version of the cluster's configuration. The highest number is current.
    pub(crate) fn cluster_record(&self, number: u64) -> String {
        format!("{self}/configuration/{number:010}")
    }

    pub(crate) fn owners(&self) -> String {
        format!("{self}/owners")
    }

    /// The key of a record of which cluster owns this incarnation. The highest number is current.
    pub(crate) fn owner(&self, number: u64) -> String {
        format!("{self}/owners/{number:06}")
    }

    /// The object key of the data key `name`.
    pub(crate) fn key(&self, name: &str) -> String {
        format!("{self}/keys/{name}")
    }
}

fn short_hash(hash: &str) -> &str {
    hash.get(..16).unwrap_or(hash)
}
