//! Decides whether a backup is incremental, and chooses its parent.

use agent_core::pg::{TimelineHistory, TimelineId};
use repository::{
    Catalogue, Error, Inventory, Line, Repository, backups, chain, inventory_for, marked, unreliable,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// The typical time for a standby to replay the primary's checkpoint.
pub(super) const REPLAY: Duration = Duration::from_secs(1);
/// A last resort. The primary reports a stalled checkpoint, and keepalives detect a lost primary.
pub(super) const CHECKPOINT_WITHIN: Duration = Duration::from_secs(86_400);

/// Whether a backup is full or incremental.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Extent {
    /// A full backup, with the reason if an incremental one was expected.
    Full(Option<&'static str>),
    /// The changes since the newest backup, unless its chain already has `chain_max` backups.
    Changes { chain_max: usize },
}

/// Returns the scope of a scheduled backup. `ordered` means that it was requested, by an operator or to cover a gap.
/// `failed` means that an earlier attempt for the same due time failed.
pub(super) fn scheduled(full_every: u32, ordered: bool, failed: bool) -> Extent {
    match usize::try_from(full_every) {
        Ok(0 | 1) | Err(_) => Extent::Full(None),
        Ok(_) if ordered => Extent::Full(Some("explicitly requested")),
        // The cause of the failure might affect another incremental backup too.
        Ok(_) if failed => Extent::Full(Some("the previous attempt failed")),
        Ok(chain_max) => Extent::Changes { chain_max },
    }
}

/// Returns the chain of the newest backup that can be a parent in every repository, oldest first, or the reason why
/// there is none. `history` is that of `timeline`, which the repositories may not have yet.
pub(super) async fn base(
    repositories: &[Repository],
    line: &Line,
    timeline: TimelineId,
    history: Option<TimelineHistory>,
    chain_max: usize,
) -> Result<Result<Vec<Catalogue>, String>, Error> {
    let mut listings = Vec::new();
    for repository in repositories {
        listings.push((
            repository,
            backups(repository, line).await?,
            marked(repository, line).await?,
        ));
    }
    let candidates = listings.first().map_or(&[][..], |(_, entries, _)| entries);
    'candidates: for candidate in candidates.iter().rev() {
        for (repository, entries, expiring) in &listings {
            let mut there = inventory_for(repository, line, candidate).await?;
            there
                .histories
                .extend(history.clone().map(|history| (timeline, history)));
            if !can_be_parent(candidate, entries, &there, expiring, timeline) {
                continue 'candidates;
            }
        }
        return Ok(match reason_for_full(candidates, &candidate.id, chain_max) {
            Some(why) => Err(why),
            None => Ok(chain(candidates, &candidate.id)
                .into_iter()
                .flatten()
                .cloned()
                .collect()),
        });
    }
    Ok(Err(
        "no complete, unexpired backup in this timeline history exists in every repository".to_owned(),
    ))
}

/// Why the chain that ends with backup `id` must not be continued.
fn reason_for_full(entries: &[Catalogue], id: &str, chain_max: usize) -> Option<String> {
    if let Some(found) = unreliable(entries, id) {
        return Some(format!(
            "backup \"{}\" was taken from WAL summaries and may restore wrong rows",
            found.cause
        ));
    }
    let length = chain(entries, id).map_or(0, |found| found.len());
    (length >= chain_max).then(|| format!("the newest chain has {length} backups"))
}

fn can_be_parent(
    entry: &Catalogue,
    entries: &[Catalogue],
    there: &Inventory,
    expiring: &BTreeMap<String, i64>,
    timeline: TimelineId,
) -> bool {
    chain(entries, &entry.id).is_some()
        && entry.lacks(there).is_empty()
        && entry.reaches(there, timeline)
        && !entry.damaged_pages
        && !expiring.contains_key(&entry.id)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use agent_core::pg::{Lsn, SystemId, TimelineHistory, TimelineSwitch};

    pub(crate) const MIB: u64 = 1 << 20;

    pub(crate) fn entry(id: &str, timeline: u32, segment: u64) -> Catalogue {
        Catalogue {
            id: id.to_owned(),
            cluster: "demo".to_owned(),
            incarnation: "77".to_owned(),
            system_id: SystemId(77),
            node: "n1".to_owned(),
            from_standby: true,
            server_version: 180_000,
            segment_bytes: MIB,
            timeline: TimelineId(timeline),
            start: Lsn(segment * MIB + 40),
            stop: Lsn(segment * MIB + 400),
            begun_ms: 1,
            ended_ms: i64::try_from(segment).expect("small"),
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

    /// A full backup, an incremental one from WAL summaries, and one from pgctl's block comparison.
    pub(crate) fn chain_from_summaries() -> [Catalogue; 3] {
        let mut entries = [
            entry("full", 1, 2),
            entry("summaries", 1, 4),
            entry("compared", 1, 6),
        ];
        entries[1].parent = Some("full".to_owned());
        entries[2].parent = Some("summaries".to_owned());
        entries[2].blocks = Some(repository::Blocks {
            files_hash: String::new(),
            packed: true,
            source_bytes: 0,
            resumed_parts: 0,
            checksums: None,
        });
        entries
    }

    #[test]
    fn a_chain_from_wal_summaries_is_not_continued() {
        let entries = chain_from_summaries();
        let is_full = ["full", "summaries", "compared"].map(|id| reason_for_full(&entries, id, 7).is_some());
        assert_eq!(is_full, [false, true, true]);
        assert!(reason_for_full(&entries, "full", 1).is_some());
    }

    #[test]
    fn a_parent_is_complete_unexpired_and_in_the_timeline_history() {
        let fork = TimelineSwitch {
            timeline: TimelineId(1),
            end: Lsn(6 * MIB + 50),
        };
        let history = TimelineHistory {
            timeline: TimelineId(2),
            switches: vec![fork],
        };
        let there = Inventory {
            segment_bytes: MIB,
            segments: BTreeMap::from([
                (TimelineId(1), (3..=7).collect()),
                (TimelineId(2), (6..=8).collect()),
            ]),
            histories: BTreeMap::from([(TimelineId(2), history)]),
            ..Inventory::default()
        };
        let entries = [
            entry("before", 1, 4),
            entry("abandoned", 1, 7),
            entry("after", 2, 7),
            entry("going", 2, 8),
            entry("without its wal", 2, 9),
        ];
        let going = BTreeMap::from([("going".to_owned(), 1)]);
        let fit = |timeline| -> Vec<&str> {
            let fit =
                |entry: &&Catalogue| can_be_parent(entry, &entries, &there, &going, TimelineId(timeline));
            entries
                .iter()
                .filter(fit)
                .map(|entry| entry.id.as_str())
                .collect()
        };
        assert_eq!(fit(2), ["before", "after"]);
        assert_eq!(fit(1), ["before", "abandoned"]);
    }

    #[test]
    fn a_scheduled_backup_is_a_full_one_unless_that_is_set_otherwise_and_nothing_speaks_against_it() {
        assert_eq!(scheduled(1, false, false), Extent::Full(None));
        assert_eq!(scheduled(7, false, false), Extent::Changes { chain_max: 7 });
        assert!(matches!(scheduled(7, true, false), Extent::Full(Some(_))));
        assert!(matches!(scheduled(7, false, true), Extent::Full(Some(_))));
    }
}
