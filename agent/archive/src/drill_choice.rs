//! Chooses the repository, backup and recovery target of a restore drill.

use agent_core::pg::Lsn;
use repository::{Catalogue, Inventory, Plan, Target, complete, plan};
use std::ops::RangeInclusive;

/// Selects the backup and the recovery target of a drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Which {
    /// The newest backup, recovered to the end of the archive.
    Newest,
    /// An older backup, if there is one, recovered to a random point for which a restore would choose it.
    Older,
}

impl Which {
    pub(super) fn name(self) -> &'static str {
        match self {
            Which::Newest => "newest",
            Which::Older => "older",
        }
    }
}

/// Rotates the repository names so that the one after `last` comes first.
pub(super) fn in_turn(mut names: Vec<String>, last: Option<&str>) -> Vec<String> {
    let had_it = names.iter().position(|name| Some(name.as_str()) == last);
    names.rotate_left(had_it.map_or(0, |at| at + 1));
    names
}

/// Returns the restore plan and the LSN that recovery must reach. `draw` picks a number from a range.
pub(super) fn choose(
    entries: &[Catalogue],
    there: &Inventory,
    which: Which,
    draw: impl Fn(RangeInclusive<u64>) -> u64,
) -> Result<(Plan, Lsn), String> {
    let planned = |target: Target, id: Option<&str>| {
        plan(entries, there, &target, id, None).map_err(|error| error.to_string())
    };
    let segment = there.segment_bytes.max(1);
    if which == Which::Newest {
        let newest = planned(Target::Latest, None)?;
        let expected = Lsn(newest.reach_at.1.saturating_mul(segment));
        return Ok((newest, expected));
    }
    let complete = complete(entries, there);
    let older = complete.len().saturating_sub(2) as u64;
    let at = usize::try_from(draw(0..=older)).unwrap_or(0);
    let chosen = complete.get(at).ok_or("there is no complete backup")?;
    // Plan to the backup's end first, because a later gap would reject a plan to the end of the archive.
    let at_its_end = planned(Target::Immediate, Some(&chosen.id))?;
    let next = complete.get(at + 1).map(|next| there.number_of(next.stop));
    let first = there.number_of(chosen.stop) + 1;
    let last = at_its_end.reach_at.1.min(next.unwrap_or(u64::MAX));
    if first > last {
        return Ok((at_its_end, chosen.stop));
    }
    let target = Lsn(draw(first..=last).saturating_mul(segment));
    Ok((planned(Target::Lsn(target), Some(&chosen.id))?, target))
}

#[cfg(test)]
mod tests {
    use super::super::increments::tests::{MIB, entry};
    use super::*;
    use agent_core::pg::TimelineId;
    use std::collections::BTreeMap;

    #[test]
    fn repositories_take_turns() {
        let order = |last| in_turn(["a", "b", "c"].map(str::to_owned).to_vec(), last).concat();
        assert_eq!(order(None), "abc");
        assert_eq!(order(Some("a")), "bca");
        assert_eq!(order(Some("c")), "abc");
        assert_eq!(order(Some("one that was taken out")), "abc");
    }

    fn there(segments: &[RangeInclusive<u64>]) -> Inventory {
        Inventory {
            segment_bytes: MIB,
            segments: BTreeMap::from([(TimelineId(1), segments.iter().cloned().flatten().collect())]),
            ..Inventory::default()
        }
    }

    #[test]
    fn an_older_backup_is_recovered_as_far_as_a_restore_would_take_it() {
        let entries = [entry("first", 1, 2), entry("second", 1, 6), entry("newest", 1, 9)];
        let lowest = |range: RangeInclusive<u64>| *range.start();
        let highest = |range: RangeInclusive<u64>| *range.end();
        let chosen = |entries: &[Catalogue], there: &Inventory, draw: fn(RangeInclusive<u64>) -> u64| {
            let (plan, expected) = choose(entries, there, Which::Older, draw).expect("a plan");
            (plan.backup, expected)
        };
        let whole = there(&[2..=12]);
        let at = |name: &str, segment: u64| (name.to_owned(), Lsn(segment * MIB));
        assert_eq!(chosen(&entries, &whole, lowest), at("first", 3));
        assert_eq!(
            chosen(&entries, &whole, highest),
            at("second", 9),
            "and not to the end"
        );
        let alone = &entries[2..];
        assert_eq!(
            chosen(alone, &whole, highest),
            at("newest", 12),
            "there is no other"
        );
        let hole = there(&[2..=4, 6..=12]);
        let first = &entries[..2];
        assert_eq!(chosen(first, &hole, highest), at("first", 4), "up to the gap");
        let end = ("newest".to_owned(), entries[2].stop);
        assert_eq!(
            chosen(alone, &there(&[9..=9]), lowest),
            end,
            "nothing came after it"
        );
        let (plan, expected) = choose(&entries, &whole, Which::Newest, lowest).expect("a plan");
        assert_eq!((plan.backup, expected), at("newest", 12));
        assert!(choose(&[], &whole, Which::Older, lowest).is_err());
    }
}
