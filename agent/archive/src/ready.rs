//! Lists the files that the server has marked as ready for archiving.

use repository::WalName;
use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// A file that is waiting to be archived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Ready {
    pub name: WalName,
    /// The modification time of its `.ready` file.
    pub since: Option<SystemTime>,
}

/// Lists the waiting files in the order in which the server will request them: history files first, then by name.
pub(super) fn ready(data_dir: &Path) -> Vec<Ready> {
    let folder = data_dir.join("pg_wal/archive_status");
    let Ok(entries) = std::fs::read_dir(folder) else {
        return Vec::new();
    };
    let mut found: Vec<Ready> = entries
        .flatten()
        .filter_map(|entry| {
            let name = entry.file_name();
            let name = WalName::parse(name.to_str()?.strip_suffix(".ready")?)?;
            let since = entry.metadata().ok().and_then(|it| it.modified().ok());
            Some(Ready { name, since })
        })
        .collect();
    found.sort_by_cached_key(|ready| order(ready.name));
    found
}

/// A cached list of the waiting files. A long list is reused, so that draining it takes linear time.
#[derive(Default)]
pub(super) struct Backlog {
    waiting: VecDeque<WalName>,
    segments: usize,
    /// How many more requests are answered from this list.
    uses: usize,
}

impl Backlog {
    /// Returns up to `most` files that follow `name`, and the number of waiting segments. Only the newest files can be
    /// missing from the cache.
    pub fn after(&mut self, data_dir: &Path, name: WalName, most: usize) -> (Vec<WalName>, usize) {
        let is_segment = |name: &WalName| matches!(name, WalName::Segment(_));
        if self.uses > 0 && self.waiting.get(1) == Some(&name) {
            self.uses -= 1;
            self.segments -= self
                .waiting
                .pop_front()
                .iter()
                .filter(|it| is_segment(it))
                .count();
        } else {
            self.waiting = ready(data_dir).into_iter().map(|it| it.name).collect();
            self.segments = self.waiting.iter().filter(|it| is_segment(it)).count();
            self.uses = self.waiting.len() / 64;
        }
        let position = self.waiting.iter().position(|it| *it == name);
        let next = self.waiting.iter().skip(position.map_or(0, |at| at + 1));
        (next.take(most).copied().collect(), self.segments)
    }
}

fn order(name: WalName) -> (bool, String) {
    (!matches!(name, WalName::History(_)), name.to_string())
}

/// Returns the oldest waiting file and its age, which is zero if the wall clock has jumped back.
pub(super) fn oldest(waiting: &[Ready], now: SystemTime) -> Option<(WalName, Duration)> {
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
        let folder = tempfile::tempdir().expect("a folder");
        let status = folder.path().join("pg_wal/archive_status");
        std::fs::create_dir_all(&status).expect("a folder");
        let name =
            |number: usize| WalName::parse(&format!("0000000100000000{number:08X}")).expect("a segment");
        let marker = |number| status.join(format!("{}.ready", name(number)));
        (0..200).for_each(|number| std::fs::write(marker(number), "").expect("a file"));
        let (mut backlog, mut reused) = (Backlog::default(), 0);
        for number in 0..199 {
            reused += usize::from(backlog.uses > 0);
            let found = backlog.after(folder.path(), name(number), 1);
            assert_eq!(found, (vec![name(number + 1)], 200 - number));
            std::fs::remove_file(marker(number)).expect("it exists");
        }
        assert!(reused > 60, "{reused}");
    }

    #[test]
    fn what_waits_is_listed_as_the_server_will_ask_for_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let status = folder.path().join("pg_wal/archive_status");
        std::fs::create_dir_all(&status).expect("a folder");
        for name in [
            "000000010000000000000004.ready",
            "000000010000000000000003.ready",
            "000000010000000000000002.done",
            "00000002.history.ready",
            "000000010000000000000005.partial.ready",
            "xyz.ready",
        ] {
            std::fs::write(status.join(name), "").expect("a file");
        }
        let names: Vec<String> = ready(folder.path())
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
        assert!(oldest(&ready(folder.path()), agent_ports::wall_time::now()).is_some());
        assert!(ready(Path::new("/nowhere")).is_empty());
    }
}
