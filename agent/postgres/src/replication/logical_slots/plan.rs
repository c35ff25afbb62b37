//! Decides how a standby must update its copies of the primary's logical replication slots. The decision is a pure
//! function of both servers' slots. The primary's slot is called the *original*, and the *worker* is PostgreSQL's slot
//! synchronization worker.

use crate::replication::slots::{SLOT_PREFIX, UPGRADE_SLOT_PREFIX, UPGRADE_STREAM_SLOT_PREFIX};
use agent_core::view::{SlotObstacle, is_table_sync_slot};
use pg_formats::Lsn;
use std::collections::{BTreeMap, BTreeSet};

/// How a standby gets its copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// From version 17 on, PostgreSQL synchronizes the slots that have `failover` set.
    Native,
    /// On version 16, the agent creates a slot on the standby, and waits for the consumer to pass its start.
    Sql,
    /// Older standbys cannot create logical slots, and must restart with copies of their files.
    Files,
}

impl Method {
    pub fn of(major: u32) -> Method {
        match major {
            17.. => Method::Native,
            16 => Method::Sql,
            _ => Method::Files,
        }
    }
}

/// Returns whether a server has the fixes of May 2025. Before them, advancing a slot could release catalog rows that
/// it still needed.
pub fn has_fixes(version_num: u32) -> bool {
    // The `server_version_num` of the first fixed release of each major version. Later major versions have the fixes.
    let first_fixed = [130_021, 140_018, 150_013, 160_009, 170_005];
    let is_older = |fixed: u32| fixed / 10_000 == version_num / 10_000 && version_num < fixed;
    !first_fixed.into_iter().any(is_older)
}

/// What a slot on a standby is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Origin {
    /// A consumer decodes on this standby. pgctl never changes such a slot.
    #[default]
    Own,
    Copy,
    /// A copy that begins after the consumer's position, so that the consumer would miss changes.
    Incomplete,
}

/// A logical slot, as listed in `pg_replication_slots`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogicalSlot {
    pub name: String,
    pub database: String,
    pub plugin: String,
    pub two_phase: bool,
    /// Where `two_phase` was enabled. `None` from version 18 on, which synchronizes this position too.
    pub two_phase_at: Option<Lsn>,
    /// The oldest WAL that it needs.
    pub restart_lsn: Lsn,
    /// The position that the consumer has confirmed; `None` while the slot is being created.
    pub confirmed_lsn: Option<Lsn>,
    pub active: bool,
    pub temporary: bool,
    /// Whether the slot was invalidated.
    pub lost: bool,
    /// Whether PostgreSQL should synchronize the slot to standbys.
    pub failover: bool,
    /// Whether this is a copy that PostgreSQL synchronizes. SQL cannot change it.
    pub synced: bool,
    pub origin: Origin,
}

impl LogicalSlot {
    pub fn decodes_like(&self, other: &LogicalSlot) -> bool {
        (&self.database, &self.plugin, self.two_phase) == (&other.database, &other.plugin, other.two_phase)
    }

    /// Returns whether the consumer needs nothing from before the start of `copy`. The copy would send a transaction
    /// again that was prepared before its start, so with `two_phase`, all of those must have ended.
    fn has_passed(&self, copy: &LogicalSlot) -> bool {
        let passed = if self.two_phase {
            Some(self.restart_lsn)
        } else {
            self.confirmed_lsn
        };
        copy.confirmed_lsn.is_some() && passed >= copy.confirmed_lsn && !self.may_owe_prepare()
    }

    /// Returns whether a transaction that was prepared before `two_phase` was enabled may still be open. Its changes are
    /// sent with its commit, which a copy with another `two_phase_at` would not do.
    fn may_owe_prepare(&self) -> bool {
        self.two_phase_at.is_some_and(|at| self.restart_lsn < at)
    }
}

/// The properties of the standby that limit its copies.
#[derive(Debug, Clone, Copy)]
pub struct Standby {
    pub method: Method,
    /// Set if this standby gets no copies.
    pub exclusion: Option<SlotObstacle>,
    pub free_slots: usize,
    /// From version 19 on, this can end with the primary's last slot, which also stops the synchronization worker.
    pub can_decode: bool,
    /// See [`has_fixes`].
    pub has_fixes: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct SlotSyncPlan {
    /// The copies to drop, each with the reason.
    pub remove: Vec<(String, &'static str)>,
    /// The primary's slots that need a new copy.
    pub create: Vec<LogicalSlot>,
    /// The incomplete copies that have become usable.
    pub complete: Vec<String>,
    /// The primary's slots whose copies are behind.
    pub advance: Vec<LogicalSlot>,
    /// PostgreSQL's copies that are ahead of their idle originals.
    pub ahead: Vec<LogicalSlot>,
    /// Whether a slot remains free once the copies exist.
    pub has_spare_slot: bool,
    /// Whether PostgreSQL's own synchronization has work to do.
    pub wakes_worker: bool,
    /// Slots of the primary that the standby would not have after its promotion.
    pub missing: BTreeMap<String, SlotObstacle>,
}

/// Compares the standby's slots, `local`, with the primary's. The copies of `recorded` slots are kept even if
/// the primary lacks the original, because the cluster has not recorded that it was dropped.
pub fn plan(
    standby: &Standby,
    local: &[LogicalSlot],
    primary: &[LogicalSlot],
    recorded: &BTreeSet<String>,
) -> SlotSyncPlan {
    let mut plan = SlotSyncPlan::default();
    let mut kept = BTreeMap::new();
    for copy in local {
        let original = primary.iter().find(|slot| slot.name == copy.name);
        plan.wakes_worker |= needs_worker(copy, original);
        if original.is_some_and(|original| is_ahead_of_idle_original(copy, original)) {
            plan.ahead.push(copy.clone());
        }
        if let Some(why) = reason_to_drop(standby, copy, original, recorded) {
            plan.remove.push((copy.name.clone(), why));
        } else {
            kept.insert(&copy.name, copy);
        }
    }
    let mut free_slots = standby.free_slots + plan.remove.len();
    for slot in primary.iter().filter(|slot| needs_copy(slot)) {
        let obstacle = match (standby.exclusion, kept.get(&slot.name)) {
            (Some(exclusion), _) => Some(exclusion),
            (None, Some(copy)) => plan.update(slot, copy),
            (None, None) => Some(plan.add(standby, slot, &mut free_slots)),
        };
        // Without the fixes, even a copy that is otherwise usable cannot be relied on.
        let obstacle = obstacle.or((!standby.has_fixes).then_some(SlotObstacle::OldMinorVersion));
        plan.missing.extend(obstacle.map(|why| (slot.name.clone(), why)));
    }
    plan.wakes_worker |= !plan.create.is_empty();
    plan.has_spare_slot = free_slots > 0;
    plan
}

impl SlotSyncPlan {
    /// Plans the first copy of `slot`, and returns why there is none yet.
    fn add(&mut self, standby: &Standby, slot: &LogicalSlot, free_slots: &mut usize) -> SlotObstacle {
        let is_native = standby.method == Method::Native;
        if is_native && !slot.failover {
            return SlotObstacle::LacksFailover;
        }
        if !is_native && !standby.has_fixes {
            return SlotObstacle::OldMinorVersion;
        }
        if *free_slots == 0 {
            return SlotObstacle::NoFreeSlot;
        }
        *free_slots -= 1;
        self.create.push(slot.clone());
        SlotObstacle::NotCopied
    }

    /// Plans the update of an existing `copy` of `original`, and returns why it is not usable.
    fn update(&mut self, original: &LogicalSlot, copy: &LogicalSlot) -> Option<SlotObstacle> {
        if copy.origin == Origin::Own {
            return Some(SlotObstacle::NameIsTaken);
        }
        // PostgreSQL persists its copy once it has proved that it can decode, and replaces an invalidated one.
        if copy.synced && (copy.temporary || copy.lost) {
            self.create.push(original.clone());
            return Some(SlotObstacle::ConsumerIsBehind);
        }
        if let Some(obstacle) = why_unusable(copy, original) {
            return Some(obstacle);
        }
        if copy.origin == Origin::Incomplete {
            self.complete.push(original.name.clone());
        }
        let can_advance = !copy.synced && !copy.active;
        if can_advance && copy.confirmed_lsn < original.confirmed_lsn {
            self.advance.push(original.clone());
        }
        None
    }
}

/// Returns why the consumer of `original` could not continue with `copy`, if it could not.
fn why_unusable(copy: &LogicalSlot, original: &LogicalSlot) -> Option<SlotObstacle> {
    if copy.synced && !original.failover {
        return Some(SlotObstacle::LacksFailover);
    }
    if copy.origin == Origin::Incomplete && (copy.active || !original.has_passed(copy)) {
        return Some(SlotObstacle::ConsumerIsBehind);
    }
    if !copy.decodes_like(original) || (copy.synced && original.may_owe_prepare()) {
        return Some(SlotObstacle::Differs);
    }
    copy.lost.then_some(SlotObstacle::NotCopied)
}

/// Returns whether the worker has to advance, replace or drop `copy`. It drops its own copies itself.
fn needs_worker(copy: &LogicalSlot, original: Option<&LogicalSlot>) -> bool {
    let differs =
        |original: &LogicalSlot| !original.decodes_like(copy) || copy.confirmed_lsn < original.confirmed_lsn;
    copy.synced && original.is_none_or(differs)
}

/// Returns whether PostgreSQL's `copy` is ahead of an `original` that the agent can advance.
fn is_ahead_of_idle_original(copy: &LogicalSlot, original: &LogicalSlot) -> bool {
    let is_valid_copy = copy.synced && !copy.lost && original.decodes_like(copy);
    let can_advance_original = original.failover && !original.active && needs_copy(original);
    is_valid_copy && can_advance_original && original.confirmed_lsn < copy.confirmed_lsn
}

/// Returns why the agent must drop `copy`, or `None` to keep it.
fn reason_to_drop(
    standby: &Standby,
    copy: &LogicalSlot,
    original: Option<&LogicalSlot>,
    recorded: &BTreeSet<String>,
) -> Option<&'static str> {
    if copy.origin == Origin::Own || copy.active || copy.synced {
        return None;
    }
    match original {
        _ if copy.lost => Some("it was invalidated"),
        _ if is_tied_to_primary(copy) => Some("it belongs to a former primary"),
        // The primary may have been promoted without the slot, and this may be the only copy.
        None if copy.origin == Origin::Copy && recorded.contains(&copy.name) => None,
        None => Some("the original was dropped"),
        Some(_) if standby.exclusion.is_some() => Some("this standby gets no copies"),
        // PostgreSQL synchronizes no slot while another has one of the names.
        Some(slot) if standby.method == Method::Native && slot.failover => {
            Some("PostgreSQL makes its own copy")
        }
        Some(slot) => (!copy.decodes_like(slot)).then_some("the original has changed"),
    }
}

/// Returns whether this is a major upgrade's slot that must not survive a change of primary.
///
/// The subscriber may be ahead of the next primary, and would miss the changes that the next primary writes at those
/// positions. The upgrade therefore restarts its data copy. A failover slot is exempt, because PostgreSQL keeps its
/// subscriber behind the synchronous standbys. A stream slot is never needed, because the upgrade recreates it.
fn is_tied_to_primary(slot: &LogicalSlot) -> bool {
    slot.name.starts_with(UPGRADE_STREAM_SLOT_PREFIX)
        || (slot.name.starts_with(UPGRADE_SLOT_PREFIX) && !slot.failover)
}

/// Returns whether a slot is worth copying. The slot of a subscription's initial table copy counts only if PostgreSQL
/// synchronizes it.
pub fn needs_copy(slot: &LogicalSlot) -> bool {
    let is_internal = slot.name.starts_with(SLOT_PREFIX) || is_tied_to_primary(slot);
    let is_usable = slot.confirmed_lsn.is_some() && !slot.temporary && !slot.lost;
    let is_plain_table_sync = is_table_sync_slot(&slot.name) && !slot.failover;
    is_usable && !is_plain_table_sync && !is_internal
}

/// Returns whether a slot belongs neither to pgctl nor to the initial copy of a table.
pub fn has_consumer(name: &str) -> bool {
    !is_table_sync_slot(name) && !name.starts_with(SLOT_PREFIX) && !name.starts_with(UPGRADE_SLOT_PREFIX)
}

#[cfg(test)]
mod tests;
