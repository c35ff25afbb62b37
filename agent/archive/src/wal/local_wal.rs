//! Reads WAL files from this node's `pg_wal`.

use crate::cluster_view::ArchiveView;
use crate::wal::timeline_check::{Origin, origin};
use pg_formats::{SystemId, TimelineHistory, TimelineId};
use repository::{WalFileContent, WalName};
use std::path::{Path, PathBuf};

/// Returns whether the server has marked the segment as complete with a `.ready` or `.done` file. The file's existence
/// proves nothing, because the server recycles old segments under future names.
pub(crate) fn is_complete(data_dir: &Path, name: WalName) -> bool {
    let marked = |suffix: &str| data_dir.join(format!("pg_wal/archive_status/{name}.{suffix}"));
    wal_path(data_dir, name).is_file() && (marked("ready").is_file() || marked("done").is_file())
}

/// Returns a timeline's local history, both parsed and as raw bytes.
pub(crate) fn history(data_dir: &Path, timeline: TimelineId) -> Option<(TimelineHistory, Vec<u8>)> {
    let content = os_account::read(wal_path(data_dir, WalName::History(timeline))).ok()?;
    let history = TimelineHistory::parse(timeline, &String::from_utf8_lossy(&content))?;
    Some((history, content))
}

/// Reads a complete segment or a history file for another node, with its hash. Returns `None` unless the content is
/// known to be valid.
pub(crate) fn read_for_peer(
    data_dir: &Path,
    name: WalName,
    system_id: SystemId,
    view: &ArchiveView,
) -> Option<(Vec<u8>, String)> {
    if origin(data_dir, name, view) != Origin::Cluster {
        return None;
    }
    let content = match name {
        WalName::History(timeline) => history(data_dir, timeline)?.1,
        WalName::Segment(_) if is_complete(data_dir, name) => {
            os_account::read_large(wal_path(data_dir, name)).ok()?
        }
        WalName::Segment(_) | WalName::Partial(_) | WalName::Label(..) => return None,
    };
    let checked = WalFileContent::check(name, system_id, content.clone()).ok()?;
    // The segment may have been recycled while it was being read.
    let is_still_complete = !matches!(name, WalName::Segment(_)) || is_complete(data_dir, name);
    is_still_complete.then(|| (content, checked.hash().to_owned()))
}

/// Returns whether `name` is the segment that is being written, and contains more than one timeline switch.
///
/// PostgreSQL cannot stream such a segment from before its first switch: it reads that part from the file of the next
/// timeline, which the second promotion has renamed to `.partial`.
pub(crate) fn is_open_and_unstreamable(data_dir: &Path, name: WalName, segment_bytes: u64) -> bool {
    let WalName::Segment(segment) = name else {
        return false;
    };
    let Some((history, _)) = history(data_dir, segment.timeline) else {
        return false;
    };
    let start = segment.start(segment_bytes);
    history
        .switches
        .iter()
        .filter(|switch| switch.end >= start)
        .count()
        > 1
        && wal_path(data_dir, name).is_file()
        && !is_complete(data_dir, name)
}

fn wal_path(data_dir: &Path, name: WalName) -> PathBuf {
    data_dir.join("pg_wal").join(name.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn segment_is_complete_only_with_status_file() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let status = dir.path().join("pg_wal/archive_status");
        fs::create_dir_all(&status).expect("create the status directory");
        let name = WalName::parse("000000010000000000000004").expect("the WAL file name should parse");
        assert!(
            !is_complete(dir.path(), name),
            "a missing segment must not be complete"
        );
        fs::write(wal_path(dir.path(), name), "recycled").expect("write the segment");
        assert!(
            !is_complete(dir.path(), name),
            "a segment without a status file must not be complete"
        );
        fs::write(status.join(format!("{name}.done")), "").expect("write the status file");
        assert!(is_complete(dir.path(), name));
        assert_eq!(
            read_for_peer(dir.path(), name, SystemId(1), &ArchiveView::default()),
            None,
            "a segment whose content does not match its name must not be served"
        );
    }

    #[test]
    fn serves_valid_history_file_unchanged() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        fs::create_dir_all(dir.path().join("pg_wal")).expect("create pg_wal");
        let name = WalName::History(TimelineId(2));
        assert_eq!(
            read_for_peer(dir.path(), name, SystemId(1), &ArchiveView::default()),
            None
        );
        let text = "1\t0/3000028\tno recovery target specified\n";
        fs::write(wal_path(dir.path(), name), text).expect("write the history file");
        let served =
            read_for_peer(dir.path(), name, SystemId(1), &ArchiveView::default()).map(|(content, _)| content);
        assert_eq!(served.as_deref(), Some(text.as_bytes()));
        fs::write(wal_path(dir.path(), name), "rubbish").expect("write the history file");
        assert_eq!(
            read_for_peer(dir.path(), name, SystemId(1), &ArchiveView::default()),
            None
        );
    }
}
