//! Checks that the target of a switchover or manual failover has copies of the primary's replication slots.
//!
//! | Kind of slot | Used by | Found by |
//! |---|---|---|
//! | logical | a logical replication consumer | `missing_slots` |
//! | table synchronization | a subscription's initial copy of one table | `missing_table_slots` |
//! | physical | a WAL receiver outside the cluster | `missing_physical_slots` |
//! | anchor | a major upgrade, for one database | `missing_upgrade_slots` |
//!
//! `Candidates` holds the nodes' recent reports. `state.holder` is the primary, and `self.primary` its last
//! observation.

use super::TargetError;
use crate::cluster::{Candidates, PrimaryCondition, UpgradePhase};
use crate::ids::NodeId;
use crate::view::{
    PgObservation, SlotObstacle, UPGRADE_SLOT_PREFIX, describe_missing_slots, is_table_sync_slot,
};
use std::collections::BTreeMap;

impl<'a> Candidates<'a> {
    /// Returns the primary's logical slots that `node` is not known to have a usable and current copy of.
    #[must_use]
    pub fn missing_slots(&self, node: NodeId) -> BTreeMap<&'a str, SlotObstacle> {
        self.observation(node)
            .map_or_else(BTreeMap::new, |it| self.state.slots_at_risk(it, self.primary))
    }

    /// Returns the physical slots of external WAL receivers that `node` lacks; `None` if its slots are not listed.
    #[must_use]
    pub fn missing_physical_slots(&self, node: NodeId) -> Option<Vec<&'a str>> {
        let copies = self.observation(node)?.slot_names.as_ref()?;
        let originals = self
            .primary
            .and_then(|it| it.external_slots.as_ref())
            .into_iter()
            .flat_map(BTreeMap::keys);
        Some(
            originals
                .filter(|name| !copies.contains(name))
                .map(String::as_str)
                .collect(),
        )
    }

    /// Returns the slots of a subscription's initial table copies that `node` lacks.
    fn missing_table_slots(&self, node: NodeId) -> Vec<&'a str> {
        // A major upgrade copies its tables again.
        if self.state.upgrade.is_some() {
            return Vec::new();
        }
        let copies = listed_slots(self.observation(node));
        let originals = listed_slots(self.primary).iter();
        let missing = originals.filter(|name| is_table_sync_slot(name) && !copies.contains(name));
        missing.map(String::as_str).collect()
    }

    pub(super) fn check_consumer_slots(&self, node: NodeId) -> Result<(), TargetError> {
        let refuse = |id, kind: &str, missing: &str, remedy: &str| {
            let finding = format!(
                "lacks {kind} replication slots ({missing}): promoting it would lose their positions"
            );
            let hint = format!("{remedy} Or choose another node, or add --lose-slots.");
            Err(self.error(id, node, &finding, &hint))
        };
        if let Some((missing, remedy)) = describe_missing_slots(&self.missing_slots(node)) {
            return refuse(TargetError::LACKS_LOGICAL_SLOTS, "logical", &missing, remedy);
        }
        // The remaining kinds of slots block a switchover only from a serving primary.
        if self.primary_condition() != PrimaryCondition::Serving {
            return Ok(());
        }
        let table_slots = self.missing_table_slots(node).join(", ");
        if !table_slots.is_empty() {
            let remedy = "Wait until the subscriber has copied its tables, or drop the slots if it is gone.";
            return refuse(TargetError::LACKS_LOGICAL_SLOTS, "logical", &table_slots, remedy);
        }
        let physical_slots = self.missing_physical_slots(node).unwrap_or_default();
        if !physical_slots.is_empty() {
            let remedy = "Let their receivers catch up, and drop the unused ones.";
            return refuse(
                TargetError::LACKS_PHYSICAL_SLOTS,
                "physical",
                &physical_slots.join(", "),
                remedy,
            );
        }
        Ok(())
    }

    /// Returns the primary's anchor slots that `node` lacks, unless the upgrade can do without them. An *anchor slot*
    /// (`upgrade_OID`) is a major upgrade's replication slot for one database.
    ///
    /// An upgrade that copies rows starts its copy again. The new cluster has no record of the upgrade, and its anchor
    /// slots are those that a rollback needs. Returns `None` if an upgrade needs the primary's slots, and they are
    /// unknown.
    #[must_use]
    pub fn missing_upgrade_slots(&self, node: NodeId) -> Option<Vec<&'a str>> {
        let upgrade = self.state.upgrade.as_ref();
        if upgrade.is_some_and(|upgrade| !upgrade.copies_files || upgrade.phase == UpgradePhase::Aborting) {
            return Some(Vec::new());
        }
        let Some(names) = self.primary.and_then(|it| it.slot_names.as_ref()) else {
            return upgrade.is_none().then(Vec::new);
        };
        let copies = self.observation(node).and_then(|it| it.slot_names.as_ref());
        let unusable = self.missing_slots(node);
        let is_anchor = |name: &str| {
            name.strip_prefix(UPGRADE_SLOT_PREFIX)
                .is_some_and(|oid| oid.parse::<u32>().is_ok())
        };
        let is_copied = |name: &String| {
            copies.is_some_and(|it| it.contains(name)) && !unusable.contains_key(name.as_str())
        };
        let missing = names.iter().filter(|name| is_anchor(name) && !is_copied(name));
        Some(missing.map(String::as_str).collect())
    }

    pub(super) fn check_upgrade_slots(&self, node: NodeId) -> Result<(), TargetError> {
        let missing = match self.missing_upgrade_slots(node) {
            Some(missing) if missing.is_empty() => return Ok(()),
            Some(missing) => format!(
                "lacks replication slots of the major upgrade ({})",
                missing.join(", ")
            ),
            None => {
                "may lack replication slots of the major upgrade, which the primary has not listed".to_owned()
            }
        };
        let consequence = match self.state.upgrade {
            Some(_) => "the upgrade would have to be aborted and started again",
            None => "the upgrade could no longer be rolled back",
        };
        Err(self.error(
            TargetError::LACKS_UPGRADE_SLOTS,
            node,
            &format!("{missing}: after its promotion, {consequence}"),
            "Finish the upgrade first or, on PostgreSQL 17 and later, wait for the slots to be copied. \
             \"pgctl restart --in-place\" keeps the slots, and \"pgctl switchover --lose-slots\" discards them.",
        ))
    }

    /// Checks that a manual failover to `node` loses no logical slot that the serving primary or another standby keeps.
    ///
    /// # Errors
    /// The message names the slots, and the node that has them.
    pub fn check_failover_keeps_slots(&self, node: NodeId) -> Result<(), TargetError> {
        let lost = self.assess(node).lost_slots;
        if lost.is_empty() {
            return Ok(());
        }
        let Some(keeper) = self.node_with_more_slots(lost.len()) else {
            return Ok(());
        };
        Err(self.error(
            TargetError::LACKS_LOGICAL_SLOTS,
            node,
            &format!(
                "lacks logical replication slots ({}) that node \"{}\" has",
                lost.join(", "),
                self.state.name_of(keeper)
            ),
            "Choose another node, or add --lose-slots.",
        ))
    }

    /// Returns the best standby that would lose fewer than `lost_count` slots, or else the primary if it is serving.
    fn node_with_more_slots(&self, lost_count: usize) -> Option<NodeId> {
        let better = self
            .standbys()
            .filter(|it| it.is_eligible() && it.standby.is_some() && it.lost_slots.len() < lost_count);
        let best = better.max_by_key(|it| it.rank).map(|it| it.node);
        let is_serving =
            |node: &NodeId| PrimaryCondition::of(self.report(*node)) == PrimaryCondition::Serving;
        best.or(self.state.holder.filter(is_serving))
    }
}

/// Returns the names of a node's slots, or none if they are unknown.
fn listed_slots(pg: Option<&PgObservation>) -> &[String] {
    pg.and_then(|pg| pg.slot_names.as_deref()).unwrap_or_default()
}
