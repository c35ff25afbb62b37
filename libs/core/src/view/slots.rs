//! What a standby lacks of the primary's logical replication slots, and why.

use super::PgObservation;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Replication slots with this prefix belong to the agents.
pub const SLOT_PREFIX: &str = "pgctl_";
/// The name prefix of a major upgrade's slots.
pub const UPGRADE_SLOT_PREFIX: &str = "upgrade_";

/// Returns whether a slot belongs to the agents, to a major upgrade or to PostgreSQL itself.
#[must_use]
pub fn is_internal_slot(name: &str) -> bool {
    [SLOT_PREFIX, UPGRADE_SLOT_PREFIX, "pg_"]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

/// Returns whether a subscription has created this slot for the initial copy of a table.
#[must_use]
pub fn is_table_sync_slot(name: &str) -> bool {
    name.starts_with("pg_") && name.contains("_sync_")
}

/// Logical slots that a standby has no usable copies of.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingSlots {
    pub names: Vec<String>,
    /// Whether copies are ready, which the server will load at its next start.
    pub at_start: bool,
    /// Whether copies that no longer advance retain WAL. They can be removed only while the server is stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_obsolete_copies: bool,
    /// The standby has not compared its slots with the primary's since it started, so `names` may be incomplete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchecked: bool,
    /// The reason for each of `names`. Older agents omit it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub obstacles: BTreeMap<String, SlotObstacle>,
    /// The position that each original's consumer had confirmed at the last comparison, on the primary's timeline.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub confirmed: BTreeMap<String, pg_formats::Position>,
}

impl MissingSlots {
    pub(super) fn is_default(&self) -> bool {
        *self == MissingSlots::default()
    }

    /// Returns whether the standby has every slot that the primary is known to have.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.names.is_empty()
    }
}

/// Why a standby has no usable copy of a logical slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum SlotObstacle {
    #[error("its consumer has not passed a position from which the standby can decode")]
    ConsumerIsBehind,
    #[error("the standby has yet to restart with its copy")]
    NeedsRestart,
    #[error("\"failover\" is not set on it")]
    LacksFailover,
    #[error("the copy has another database, plugin or two-phase state")]
    Differs,
    #[error("the standby has its own slot of that name")]
    NameIsTaken,
    #[error("all replication slots of the standby are in use")]
    NoFreeSlot,
    #[error("a delayed standby gets no copies")]
    Delayed,
    #[error("PostgreSQL synchronizes no slots to a cascading standby")]
    Cascading,
    #[error("this minor version of PostgreSQL can advance a copy wrongly")]
    OldMinorVersion,
    #[error("the standby has not compared its copy with the original yet")]
    NotCompared,
    #[error("the primary has not recorded the slot in the cluster state yet")]
    NotRecorded,
    #[error("it has not been copied yet")]
    #[serde(other)]
    NotCopied,
}

impl SlotObstacle {
    /// Returns what an operator can do.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Self::ConsumerIsBehind | Self::Differs => {
                "Let the consumer catch up, and end long transactions on the primary. Drop the slot if it is unused."
            }
            Self::LacksFailover => {
                "The primary's agent sets it within seconds, unless the cluster is paused or an SQL session uses the slot."
            }
            Self::NameIsTaken => "Drop the standby's slot, and give its consumer a slot with another name.",
            Self::NoFreeSlot => "Increase \"max_replication_slots\".",
            Self::Delayed => "Promote another node.",
            Self::Cascading => "Let the node stream from the primary, or tag it \"nofailover\".",
            Self::OldMinorVersion => "Update PostgreSQL to at least 13.21, 14.18, 15.13, 16.9 or 17.5.",
            Self::NotRecorded => {
                "Wait a few seconds. If this persists, check the log of the primary's agent."
            }
            Self::NeedsRestart | Self::NotCompared | Self::NotCopied => {
                "Wait a minute. If this persists, check the logs of the standby's agent and server."
            }
        }
    }
}

impl PgObservation {
    /// Returns the logical slots of `primary` that this server could not serve after its promotion.
    pub(crate) fn slots_missing_from<'a>(
        &'a self,
        primary: Option<&'a Self>,
    ) -> BTreeMap<&'a str, SlotObstacle> {
        let mut missing = BTreeMap::new();
        // The standby learns of a new slot only at its next comparison.
        for name in primary.iter().flat_map(|primary| primary.consumer_slots.keys()) {
            if !self.consumer_slots.contains_key(name) {
                missing.insert(name.as_str(), SlotObstacle::NotCopied);
            } else if self.missing_slots.unchecked {
                missing.insert(name.as_str(), SlotObstacle::NotCompared);
            }
        }
        for name in &self.missing_slots.names {
            let obstacle = self.missing_slots.obstacles.get(name).copied();
            missing.insert(name.as_str(), obstacle.unwrap_or(SlotObstacle::NotCopied));
        }
        missing
    }

    /// Returns whether a consumer could continue with the logical slot `name` if this server became the primary.
    #[must_use]
    pub fn has_usable_slot(&self, name: &str) -> bool {
        self.consumer_slots.contains_key(name) && !self.missing_slots.names.iter().any(|it| it == name)
    }
}

/// Lists missing slots with their obstacles, and returns the remedy for the first.
#[must_use]
pub fn describe_missing_slots(missing: &BTreeMap<&str, SlotObstacle>) -> Option<(String, &'static str)> {
    let entries: Vec<String> = missing
        .iter()
        .map(|(name, why)| format!("{name}: {why}"))
        .collect();
    Some((entries.join("; "), missing.values().next()?.remedy()))
}
