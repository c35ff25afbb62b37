//! Lists the files that the server has marked as ready for archiving.

use repository::WalName;
use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// A file that is waiting to be archived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReadyFile {
    pub name: WalName,
    /// The modification time of its `.ready` file.
    pub since: Option<SystemTime>,
}

/// Lists the waiting files in the order in which the server will request them: history files first, then by name.
pub(crate) fn ready_files(data_dir: &Path) -> Vec<ReadyFile> {
    let dir = data_dir.join("pg_wal/archive_status");
    let Ok(entries) = std::fs::read_dir(dir) else {
        return Vec::new();
    };
    let mut found: Vec<ReadyFile> = entries
        .flatten()
        .filter_map(|entry| {
            let name = entry.file_name();
            let name = WalName::parse(name.to_str()?.strip_suffix(".ready")?)?;
            let since = entry.metadata().ok().and_then(|it| it.modified().ok());
            Some(ReadyFile { name, since })
        })
        .collect();
    found.sort_by_cached_key(|ready| sort_key(ready.name));
    found
}

/// A cached list of the waiting files. A long list is reused, so that draining it takes linear time.
#[derive(Default)]
pub(crate) struct Backlog {
    waiting: VecDeque<WalName>,
    /// The number of segments in `waiting`.
    segments: usize,
    /// How many more requests are answered from this list.
    reuses_left: usize,
}

impl Backlog {
    /// Returns up to `limit` files that follow `name`, the file that the server is archiving, and the number of waiting
    /// segments. Files that became ready since the directory was last listed may be missing.
    pub fn after(&mut self, data_dir: &Path, name: WalName, limit: usize) -> (Vec<WalName>, usize) {
        let is_segment = |name: &WalName| matches!(name, WalName::Segment(_));
        // The first entry is the previous request. If this request is for the second, drop the first instead of listing
        // the directory again.
        if self.reuses_left > 0 && self.waiting.get(1) == Some(&name) {
            self.reuses_left -= 1;
            self.segments -= self
                .waiting
                .pop_front()
                .iter()
                .filter(|it| is_segment(it))
                .count();
        } else {
            self.waiting = ready_files(data_dir).into_iter().map(|it| it.name).collect();
            self.segments = self.waiting.iter().filter(|it| is_segment(it)).count();
            // The number of reuses grows with the list, which bounds the listing cost per file.
            // Listing again after 1/64 of the list costs about 64 directory entries per file, however long the list is.
            self.reuses_left = self.waiting.len() / 64;
        }
        let position = self.waiting.iter().position(|it| *it == name);
        let next = self.waiting.iter().skip(position.map_or(0, |at| at + 1));
        (next.take(limit).copied().collect(), self.segments)
    }
}

/// Orders history files first, because `false` sorts before `true`, and then by name.
fn sort_key(name: WalName) -> (bool, String) {
    (!matches!(name, WalName::History(_)), name.to_string())
}

/// Returns the oldest waiting file and its age, which is zero if the wall clock has jumped back.
pub(crate) fn oldest(waiting: &[ReadyFile], now: SystemTime) -> Option<(WalName, Duration)> {
    let oldest = waiting
        .iter()
        .filter_map(|ready| Some((ready.since?, ready.name)))
        .min_by_key(|(since, _)| *since)?;
    Some((oldest.1, now.duration_since(oldest.0).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_backlog_is_not_listed_for_every_file() {
        let dir = tempfile::tempdir().expect("create a directory");
        let status = dir.path().join("pg_wal/archive_status");
        std::fs::create_dir_all(&status).expect("a folder");
        let name = |number: usize| {
            WalName::parse(&format!("0000000100000000{number:08X}")).expect("the segment name should parse")
        };
        let marker = |number| status.join(format!("{}.ready", name(number)));
        (0..200).for_each(|number| std::fs::write(marker(number), "").expect("write the status file"));
        let (mut backlog, mut reused) = (Backlog::default(), 0);
        for number in 0..199 {
            reused += usize::from(backlog.reuses_left > 0);
            let found = backlog.after(dir.path(), name(number), 1);
            assert_eq!(found, (vec![name(number + 1)], 200 - number));
            std::fs::remove_file(marker(number)).expect("remove the status file");
        }
        // The list is reused only while it has at least 64 entries, which is for about two thirds of the requests.
        assert!(reused > 60, "{reused}");
    }

    #[test]
    fn lists_ready_files_in_archiving_order() {
        let dir = tempfile::tempdir().expect("create a directory");
        let status = dir.path().join("pg_wal/archive_status");
        std::fs::create_dir_all(&status).expect("a folder");
        for name in [
            "000000010000000000000004.ready",
            "000000010000000000000003.ready",
            "000000010000000000000002.done",
            "00000002.history.ready",
            "000000010000000000000005.partial.ready",
            "xyz.ready",
        ] {
            std::fs::write(status.join(name), "").expect("write the status file");
        }
        let names: Vec<String> = ready_files(dir.path())
            .iter()
            .map(|ready| ready.name.to_string())
            .collect();
        assert_eq!(
            names,
            [
                "00000002.history",
                "000000010000000000000003",
                "000000010000000000000004",
                "000000010000000000000005.partial"
            ]
        );
        assert!(oldest(&ready_files(dir.path()), agent_ports::wall_time::now()).is_some());
        assert!(ready_files(Path::new("/nowhere")).is_empty());
    }
}
