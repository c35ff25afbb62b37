//! What is known of each base backup.

use crate::error::Error;
use crate::inventory::{Hole, Inventory, Span};
use crate::layout::Line;
use crate::repository::Repository;
use crate::tablespaces::Tablespace;
use agent_core::pg::{Lsn, SystemId, TimelineId};
use futures::StreamExt;
use serde::{Deserialize, Serialize};

/// A base backup's entry. It is written last, so a backup without one was never finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalogue {
    /// Such as `20261121T072319Z-n2`.
    pub id: String,
    pub cluster: String,
    pub incarnation: String,
    pub system_id: SystemId,
    /// The node whose server was copied.
    pub node: String,
    /// Whether it was a standby then.
    pub from_standby: bool,
    /// Such as 150018.
    pub server_version: u32,
    pub segment_bytes: u64,
    /// The timeline that it was on.
    pub timeline: TimelineId,
    /// A restore needs WAL from here ...
    pub start: Lsn,
    /// ... to here at least.
    pub stop: Lsn,
    /// By the agent's wall clock, ms since 1970.
    pub begun_ms: i64,
    pub ended_ms: i64,
    /// The content: one tar archive, in parts.
    pub parts: Vec<Part>,
    /// Bytes of the archive.
    pub bytes: u64,
    /// BLAKE3 of the hashes of its parts, in hexadecimal, one after the other.
    pub hash: String,
    /// Bytes in the store.
    pub stored_bytes: u64,
    /// BLAKE3 of the server's own manifest, which is in the archive.
    pub manifest_hash: String,
    /// The backup that this one is an increment of; a full one has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Those outside of the data directory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tablespaces: Vec<Tablespace>,
    /// The server found incorrect page checksums. No standby and no incremental backup is based on it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub damaged_pages: bool,
    /// Absent in backups by pgctl 0.2.0 and earlier, and in the incremental backups based on those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocks: Option<Blocks>,
}

/// Describes a backup whose parts have block indexes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocks {
    /// BLAKE3 of the file list.
    pub files_hash: String,
    /// The parts contain only blocks, and do not form a tar archive.
    pub packed: bool,
    /// Size of the archive that the server sent.
    pub source_bytes: u64,
    /// The number of leading parts that interrupted attempts wrote.
    pub resumed_parts: usize,
    /// Whether the server had data checksums, if known.
    pub checksums: Option<bool>,
}

/// One part of a backup's archive.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub bytes: u64,
    /// Empty for a number that a resumed backup skips.
    pub hash: String,
    /// BLAKE3 of its block index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<String>,
}

impl Part {
    pub(crate) fn exists(&self) -> bool {
        !self.hash.is_empty()
    }
}

/// The hash of an archive of these parts.
pub(crate) fn hash_of(parts: &[Part]) -> String {
    let all: String = parts.iter().map(|part| part.hash.as_str()).collect();
    crate::envelope::hash(all.as_bytes())
}

/// Every finished base backup of a line, oldest first.
///
/// # Errors
/// The store does not list, or an entry is damaged: who deletes, or builds on what is there, must know all of them.
pub async fn backups(repository: &Repository, line: &Line) -> Result<Vec<Catalogue>, Error> {
    let (found, mut damaged) = readable_backups(repository, line).await?;
    match damaged.pop() {
        Some(error) => Err(error),
        None => Ok(found),
    }
}

/// The same for whoever only reads: one damaged entry must not keep anybody from all the other backups. With what is damaged.
///
/// # Errors
/// The store does not list, or a key is missing.
pub async fn readable_backups(
    repository: &Repository,
    line: &Line,
) -> Result<(Vec<Catalogue>, Vec<Error>), Error> {
    let (mut found, mut damaged): (Vec<Catalogue>, Vec<Error>) = Default::default();
    // Listing the objects would list every part.
    let ids = repository.store.folders(&line.backups()).await?;
    let read = |id: String| async move { repository.read_json(&line.backup(&id)).await };
    let mut entries = futures::stream::iter(ids)
        .map(read)
        .buffered(crate::listing::CONCURRENCY);
    while let Some(entry) = entries.next().await {
        match entry {
            Ok(entry) => found.push(entry),
            // It is unfinished, or is being deleted.
            Err(error) if error.is_missing() => {}
            Err(error @ Error::Damaged { .. }) => damaged.push(error),
            Err(error) => return Err(error),
        }
    }
    found.sort_by(|a, b| (a.ended_ms, &a.id).cmp(&(b.ended_ms, &b.id)));
    Ok((found, damaged))
}

/// The server's own list of a backup's files, which an increment of it begins with.
///
/// # Errors
/// It is not there (an older program kept it in the archive only), or is damaged.
pub async fn manifest_of(repository: &Repository, backup: &Catalogue) -> Result<Vec<u8>, Error> {
    let line = Line::new(&backup.cluster, backup.system_id);
    let key = line.manifest(&backup.id);
    let (header, manifest) = repository.read(&key).await?;
    if header.hash != backup.manifest_hash {
        return Err(repository.damaged(&key, "manifest does not match the backup metadata"));
    }
    Ok(manifest)
}

impl Catalogue {
    /// See [`Blocks::packed`].
    #[must_use]
    pub fn is_packed(&self) -> bool {
        self.blocks.as_ref().is_some_and(|blocks| blocks.packed)
    }

    /// See [`Blocks::source_bytes`].
    #[must_use]
    pub fn source_bytes(&self) -> u64 {
        self.blocks
            .as_ref()
            .map_or(self.bytes, |blocks| blocks.source_bytes)
    }

    /// The key and hash of every object that it needs. Only backups with block indexes need the manifest object.
    pub(crate) fn objects(&self, line: &Line) -> Vec<(String, String)> {
        let mut objects = Vec::new();
        for (number, part) in self.parts.iter().enumerate().filter(|(_, part)| part.exists()) {
            objects.push((line.part(&self.id, number), part.hash.clone()));
            objects.extend(
                part.index
                    .clone()
                    .map(|hash| (line.index(&self.id, number), hash)),
            );
        }
        if let Some(blocks) = &self.blocks {
            objects.push((line.files(&self.id), blocks.files_hash.clone()));
            objects.push((line.manifest(&self.id), self.manifest_hash.clone()));
        }
        objects
    }

    /// The WAL that this backup needs to be of any use, and that is not there. Empty: it is complete.
    #[must_use]
    pub fn lacks(&self, inventory: &Inventory) -> Vec<Hole> {
        let spans = self.own_spans(inventory);
        spans
            .into_iter()
            .flat_map(|span| inventory.missing(span))
            .collect()
    }

    /// The WAL without which it is of no use: from its beginning to its end. A segment in which its timeline was left, after its
    /// end, may be there on a later timeline alone, which begins with a copy of it.
    #[must_use]
    pub fn own_spans(&self, inventory: &Inventory) -> Vec<Span> {
        let own = self.spans_along(inventory, self.timeline);
        let is_there = |spans: &Vec<Span>| spans.iter().all(|span| inventory.gaps(*span).is_empty());
        if is_there(&own) {
            return own;
        }
        let later = inventory.histories.keys().copied();
        let later = later.filter(|timeline| *timeline != self.timeline && self.reaches(inventory, *timeline));
        let mut found = later.map(|timeline| self.spans_along(inventory, timeline));
        found
            .find(|spans| !spans.is_empty() && is_there(spans))
            .unwrap_or(own)
    }

    /// From its beginning to its end, along a timeline that descends from there.
    fn spans_along(&self, inventory: &Inventory, timeline: TimelineId) -> Vec<Span> {
        let last = inventory.number_of(Lsn(self.stop.0.saturating_sub(1)));
        let spans = inventory
            .line_of(self.origin(inventory), self.start, timeline)
            .unwrap_or_default();
        let clipped = spans.into_iter().map(|span| Span {
            last: span.last.min(last),
            ..span
        });
        clipped.filter(|span| span.first <= span.last).collect()
    }

    /// The timeline that its first WAL is on: a standby's backup may begin before the timeline that it ended on.
    #[must_use]
    pub fn origin(&self, inventory: &Inventory) -> TimelineId {
        inventory
            .histories
            .get(&self.timeline)
            .and_then(|history| history.switches.iter().find(|switch| self.start < switch.end))
            .map_or(self.timeline, |switch| switch.timeline)
    }

    /// Whether a recovery from it can go along `timeline`: it is the backup's own, or was left after the backup's end.
    #[must_use]
    pub fn reaches(&self, inventory: &Inventory, timeline: TimelineId) -> bool {
        timeline == self.timeline
            || inventory.histories.get(&timeline).is_some_and(|history| {
                history
                    .switches
                    .iter()
                    .any(|switch| switch.timeline == self.timeline && self.stop <= switch.end)
            })
    }
}

/// The backups that a restore of `id` needs, the full one first and `id` last; `None` if one of them is not there.
#[must_use]
pub fn chain<'a>(backups: &'a [Catalogue], id: &str) -> Option<Vec<&'a Catalogue>> {
    let mut found = Vec::new();
    let mut wanted = Some(id);
    while let Some(id) = wanted {
        let entry = backups.iter().find(|entry| entry.id == id)?;
        // An increment of itself is no backup.
        if found.len() > backups.len() {
            return None;
        }
        found.push(entry);
        wanted = entry.parent.as_deref();
    }
    found.reverse();
    Some(found)
}

/// The backups that can be restored now: with all of their own WAL, and so has each one that they are an increment of.
#[must_use]
pub fn complete<'a>(backups: &'a [Catalogue], inventory: &Inventory) -> Vec<&'a Catalogue> {
    let whole = |entry: &&Catalogue| entry.lacks(inventory).is_empty() && chain(backups, &entry.id).is_some();
    backups.iter().filter(whole).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::inventory::tests::{MIB, made_of};

    pub(crate) fn entry(id: &str, timeline: u32, start: u64, stop: u64, ended_ms: i64) -> Catalogue {
        Catalogue {
            id: id.to_owned(),
            cluster: "demo".to_owned(),
            incarnation: "1".to_owned(),
            system_id: SystemId(1),
            node: "n2".to_owned(),
            from_standby: true,
            server_version: 150_000,
            segment_bytes: MIB,
            timeline: TimelineId(timeline),
            start: Lsn(start),
            stop: Lsn(stop),
            begun_ms: ended_ms - 10,
            ended_ms,
            parts: Vec::new(),
            bytes: 0,
            hash: String::new(),
            stored_bytes: 0,
            manifest_hash: String::new(),
            parent: None,
            tablespaces: Vec::new(),
            damaged_pages: false,
            blocks: None,
        }
    }

    #[test]
    fn a_backup_is_complete_only_with_its_wal() {
        let backup = entry("b", 1, 4 * MIB + 40, 6 * MIB, 0);
        let lacks = |inventory: &Inventory| {
            backup
                .lacks(inventory)
                .iter()
                .map(|hole| hole.segments)
                .sum::<u64>()
        };
        assert_eq!(lacks(&made_of(&[(1, 4..=5)], &[])), 0);
        assert_eq!(lacks(&made_of(&[(1, 5..=5)], &[])), 1);
        assert_eq!(lacks(&made_of(&[], &[])), 2);
        let further = entry("b", 1, 4 * MIB + 40, 6 * MIB + 1, 0);
        assert_eq!(further.lacks(&made_of(&[(1, 4..=5)], &[])).len(), 1);
    }

    #[test]
    fn an_increment_needs_all_that_it_is_an_increment_of() {
        let mut all: Vec<Catalogue> = (0..4)
            .map(|n| entry(&n.to_string(), 1, MIB, 2 * MIB, n))
            .collect();
        all[1].parent = Some("0".to_owned());
        all[2].parent = Some("1".to_owned());
        all[3].parent = Some("gone".to_owned());
        let ids = |id| chain(&all, id).map(|found| found.iter().map(|it| it.id.clone()).collect::<Vec<_>>());
        assert_eq!(ids("0"), Some(vec!["0".to_owned()]));
        assert_eq!(ids("2").map(|found| found.join(" ")), Some("0 1 2".to_owned()));
        assert_eq!(ids("3"), None);
        let mut ring = all.clone();
        ring[0].parent = Some("2".to_owned());
        assert_eq!(chain(&ring, "1"), None, "a ring has no beginning");
        let whole = complete(&all, &made_of(&[(1, 1..=1)], &[]));
        assert_eq!(whole.len(), 3);
    }

    #[test]
    fn a_timeline_that_was_left_before_the_backups_end_is_out_of_its_reach() {
        let history: &[(u32, u64)] = &[(1, 5 * MIB + 9)];
        let inventory = made_of(&[(1, 4..=6), (2, 5..=5)], &[(2, history)]);
        for (stop, reaches) in [(5 * MIB, true), (5 * MIB + 9, true), (5 * MIB + 10, false)] {
            let backup = entry("b", 1, 4 * MIB + 40, stop, 0);
            assert_eq!(backup.reaches(&inventory, TimelineId(2)), reaches, "{stop}");
            assert!(backup.reaches(&inventory, TimelineId(1)));
        }
        let later = entry("b", 2, 5 * MIB + 10, 6 * MIB, 0);
        assert!(!later.reaches(&inventory, TimelineId(1)), "the way back is none");
    }

    #[test]
    fn what_a_restore_to_before_a_failover_has_left_is_out_of_reach_on_both_timelines() {
        // It was to follow timeline 2, which begins in segment 9, and ended in segment 6.
        let second: &[(u32, u64)] = &[(1, 9 * MIB + 9)];
        let third: &[(u32, u64)] = &[(1, 9 * MIB + 9), (2, 6 * MIB + 9)];
        let inventory = made_of(&[], &[(2, second), (3, third)]);
        // Timeline, begin and end of a backup; whether timelines 2 and 3 can be reached from it, and the one that it begins on.
        for (timeline, start, stop, reaches, origin) in [
            (1, 4 * MIB, 5 * MIB, [true, true], 1),
            (1, 6 * MIB, 6 * MIB + 9, [true, true], 1),
            (1, 6 * MIB, 6 * MIB + 10, [true, false], 1),
            (1, 7 * MIB, 8 * MIB, [true, false], 1),
            (2, 8 * MIB, 10 * MIB, [true, false], 1),
            (2, 10 * MIB, 11 * MIB, [true, false], 2),
            (3, 6 * MIB, 7 * MIB, [false, true], 1),
            (3, 7 * MIB, 8 * MIB, [false, true], 3),
        ] {
            let backup = entry("b", timeline, start, stop, 0);
            let found = [2, 3].map(|to| backup.reaches(&inventory, TimelineId(to)));
            assert_eq!(found, reaches, "{timeline} {start:x} {stop:x}");
            assert_eq!(
                backup.origin(&inventory),
                TimelineId(origin),
                "{timeline} {start:x} {stop:x}"
            );
        }
    }

    #[test]
    fn the_segment_in_which_its_timeline_was_left_may_be_there_on_the_next_alone() {
        let history: &[(u32, u64)] = &[(1, 5 * MIB + 9)];
        // Its primary died just after the backup: segment 5 was never finished on timeline 1.
        let inventory = made_of(&[(1, 4..=4), (2, 5..=5)], &[(2, history)]);
        let lacks = |stop| entry("b", 1, 4 * MIB + 40, stop, 0).lacks(&inventory).len();
        assert_eq!(lacks(5 * MIB + 9), 0);
        assert_eq!(lacks(5 * MIB + 10), 1, "it has more than timeline 2");
        assert_eq!(lacks(7 * MIB), 1, "far more");
        let gap = made_of(&[(2, 5..=5)], &[(2, history)]);
        assert_eq!(
            entry("b", 1, 4 * MIB + 40, 5 * MIB + 1, 0).lacks(&gap).len(),
            1,
            "4 is nowhere"
        );
    }

    #[test]
    fn a_standbys_backup_may_begin_on_the_timeline_before() {
        let history: &[(u32, u64)] = &[(1, 5 * MIB + 9)];
        let backup = entry("b", 2, 4 * MIB + 40, 6 * MIB, 0);
        assert_eq!(
            backup.lacks(&made_of(&[(1, 4..=4), (2, 5..=5)], &[(2, history)])),
            []
        );
        assert_eq!(backup.lacks(&made_of(&[(2, 5..=5)], &[(2, history)])).len(), 1);
    }
}
