//! What an incremental backup begins with.

use agent_core::pg::TimelineId;
use repository::{
    Catalogue, Error, Inventory, Line, Repository, backups, chain, complete, inventory, manifest_of, marked,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The first server that makes increments.
const SINCE_VERSION: u32 = 170_000;
/// How often an increment that cannot begin is helped by a checkpoint.
pub(super) const TRIES: u32 = 3;
/// What a standby takes to replay the primary's checkpoint, as a rule.
pub(super) const REPLAY: Duration = Duration::from_secs(1);
/// A last resort. The primary reports a stalled checkpoint, and keepalives detect a lost primary.
pub(super) const CHECKPOINT_WITHIN: Duration = Duration::from_secs(86_400);

/// The backup before.
pub(super) struct Base {
    pub id: String,
    /// The server's own list of its files.
    pub manifest: Vec<u8>,
}

/// What is copied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Extent {
    /// Everything; why, where an increment could have been expected.
    Full(Option<&'static str>),
    /// What has changed since the newest backup, unless that has so many in its chain already.
    Changes { chain_max: usize },
}

/// What a backup by the schedule copies. `ordered`: it is to get over a hole, or somebody wants one now. `failed`: an earlier attempt
/// for the same time has.
pub(super) fn scheduled(full_every: u32, ordered: bool, failed: bool) -> Extent {
    match usize::try_from(full_every) {
        Ok(0 | 1) | Err(_) => Extent::Full(None),
        Ok(_) if ordered => Extent::Full(Some("explicitly requested")),
        // Whatever was in the way of an increment might be again.
        Ok(_) if failed => Extent::Full(Some("the previous attempt failed")),
        Ok(chain_max) => Extent::Changes { chain_max },
    }
}

/// The newest backup that every repository has and that an increment may be made of; or why there is none.
///
/// A standby may summarise WAL that it has not replayed; promoted just there it would leave pages out. So the first backup after
/// a change of timeline is a full one.
pub(super) async fn base(
    repositories: &[Repository],
    line: &Line,
    server_version: u32,
    timeline: TimelineId,
    chain_max: usize,
) -> Result<Result<Base, String>, Error> {
    if server_version < SINCE_VERSION {
        return Ok(Err(
            "incremental backups require PostgreSQL 17 or later".to_owned()
        ));
    }
    let mut length = 0;
    let mut common: Option<Vec<Catalogue>> = None;
    for repository in repositories {
        let there = inventory(repository, line).await?;
        let entries = backups(repository, line).await?;
        let going = marked(repository, line).await?;
        let mut fit = fitting(&entries, &there, &going, timeline);
        if let Some(common) = &common {
            let known: BTreeSet<&str> = common.iter().map(|entry| entry.id.as_str()).collect();
            fit.retain(|entry| known.contains(entry.id.as_str()));
        }
        length = fit.last().map_or(0, |newest| length_of(&entries, newest));
        common = Some(fit);
    }
    let (Some(newest), Some(repository)) = (common.as_ref().and_then(|fit| fit.last()), repositories.first())
    else {
        return Ok(Err(
            "no complete, unexpired backup of this timeline exists in every repository".to_owned(),
        ));
    };
    if length >= chain_max {
        return Ok(Err(format!("the newest chain has {length} backups")));
    }
    Ok(Ok(Base {
        id: newest.id.clone(),
        manifest: manifest_of(repository, newest).await?,
    }))
}

/// How many backups a restore of `entry` needs.
fn length_of(entries: &[Catalogue], entry: &Catalogue) -> usize {
    chain(entries, &entry.id).map_or(usize::MAX, |chain| chain.len())
}

/// Those that are complete, stay, and were taken since the last change of timeline.
fn fitting(
    entries: &[Catalogue],
    there: &Inventory,
    going: &BTreeMap<String, i64>,
    timeline: TimelineId,
) -> Vec<Catalogue> {
    let whole = complete(entries, there).into_iter();
    whole
        .filter(|entry| entry.timeline == timeline && !entry.damaged_pages && !going.contains_key(&entry.id))
        .cloned()
        .collect()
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
        }
    }

    #[test]
    fn an_increment_is_made_of_a_complete_backup_of_the_same_timeline_that_stays() {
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
                (TimelineId(1), (3..=5).collect()),
                (TimelineId(2), (6..=8).collect()),
            ]),
            histories: BTreeMap::from([(TimelineId(2), history)]),
            ..Inventory::default()
        };
        let entries = [
            entry("before", 1, 4),
            entry("after", 2, 7),
            entry("going", 2, 8),
            entry("without its wal", 2, 9),
        ];
        let going = BTreeMap::from([("going".to_owned(), 1)]);
        let fit = |entries: &[Catalogue], timeline| -> Vec<String> {
            let fit = fitting(entries, &there, &going, TimelineId(timeline));
            fit.into_iter().map(|entry| entry.id).collect()
        };
        assert_eq!(fit(&entries, 2), ["after"]);
        assert_eq!(
            fit(&entries[..1], 2),
            [""; 0],
            "the first one after a failover is a full one"
        );
        assert_eq!(fit(&entries[..1], 1), ["before"], "as it was before");
    }

    #[test]
    fn a_scheduled_backup_is_a_full_one_unless_that_is_set_otherwise_and_nothing_speaks_against_it() {
        assert_eq!(scheduled(1, false, false), Extent::Full(None));
        assert_eq!(scheduled(7, false, false), Extent::Changes { chain_max: 7 });
        assert!(matches!(scheduled(7, true, false), Extent::Full(Some(_))));
        assert!(matches!(scheduled(7, false, true), Extent::Full(Some(_))));
    }

    #[test]
    fn the_length_of_a_chain_counts_the_full_backup() {
        let mut entries = [entry("full", 1, 1), entry("first", 1, 2), entry("second", 1, 3)];
        entries[1].parent = Some("full".to_owned());
        entries[2].parent = Some("first".to_owned());
        let lengths = entries.iter().map(|entry| length_of(&entries, entry));
        assert_eq!(lengths.collect::<Vec<_>>(), [1, 2, 3]);
    }
}
