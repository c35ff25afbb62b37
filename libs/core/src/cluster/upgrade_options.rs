//! The options, replication health and port forwarding of a major upgrade. All need feature level 3 (the protocol
//! version that every agent supports).

use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, Inheritance, RowFinding, Upgrade, UpgradePhase};
use crate::ids::{NodeId, RequestId};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The feature level from which every agent understands this module and [`super::Predecessor`].
pub const UPGRADE_OPTIONS_LEVEL: u64 = 3;

/// The entry in `Upgrade::accepted` with which an operator accepts finishing an upgrade without a backup.
pub const NO_BACKUP: &str = "backup";

/// The options of an upgrade, which are fixed when it starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeOptions {
    /// Whether the new cluster has the old one's name, and takes over its ports when the upgrade is finished.
    pub replaces: bool,
    /// Whether `pgctl upgrade finish` waits for a verified backup of the new cluster.
    pub backs_up: bool,
    /// Minimum values for the new servers' parameters.
    pub parameters: BTreeMap<String, u64>,
    /// The `initdb` options that reproduce the old cluster's locale and WAL segment size.
    pub initdb: Vec<String>,
    /// A role that may log in to the new standbys before the cutover.
    pub preview_role: Option<String>,
}

impl UpgradeOptions {
    /// Returns whether the options are unset, because an earlier release or a cluster with outdated agents started the
    /// upgrade.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == UpgradeOptions::default()
    }
}

/// The state of replication between the two clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeHealth {
    /// The WAL that the subscriber has not confirmed, rounded down to a mebibyte.
    pub lag_bytes: Option<u64>,
    /// The error that stops replication, with its table if the server log names one.
    pub error: Option<String>,
    /// Whether a rollback is still possible; `None` while the old cluster serves the clients.
    pub can_roll_back: Option<bool>,
}

/// A change to an upgrade that does not affect its phase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeUpdate {
    /// The differences that the operator accepts for the next cutover, rollback or finish.
    Accept(BTreeSet<String>),
    Health(UpgradeHealth),
    /// Sets whether the old ports will be forwarded to the new cluster after the next cutover.
    ForwardPorts(bool),
    /// Before a rollback, copies back the changes that were made on the new cluster. The values are that cluster's
    /// state as it was inherited, and as it is now.
    Adopt(Box<Inheritance>, Box<Inheritance>),
    /// Records which tables of `database` differ. `sequence` is the value of `ClusterState::clients.sequence` before
    /// the finding was made, so that a finding from an earlier phase is rejected. Requires feature level 6.
    Rows {
        sequence: u64,
        database: String,
        finding: RowFinding,
    },
}

impl Upgrade {
    /// Returns whether the operator has accepted the difference `name`. A trailing `*` matches any suffix.
    #[must_use]
    pub fn accepts(&self, name: &str) -> bool {
        self.accepted
            .iter()
            .any(|pattern| match pattern.strip_suffix('*') {
                Some(prefix) => name.starts_with(prefix),
                None => name == pattern,
            })
    }

    /// Returns the replication health; `None` when nothing is replicated.
    #[must_use]
    pub fn current_health(&self) -> Option<&UpgradeHealth> {
        let ended = matches!(self.phase, UpgradePhase::Finished | UpgradePhase::Aborting);
        self.health.as_ref().filter(|_| !ended)
    }

    /// Returns the port that reaches an old server even while its usual port is forwarded to the new one. See
    /// `docs/safety.md`.
    #[must_use]
    pub fn bypass_port(&self, old_port: u16) -> Option<u16> {
        old_port.checked_add(self.port_offset.checked_mul(2)?)
    }

    /// Returns the port at which agents and standbys currently reach an old server.
    #[must_use]
    pub fn internal_port(&self, old_port: u16) -> Option<u16> {
        use UpgradePhase::{Finishing, RollingBack, Switched};
        let forwarded = matches!(
            self.phase,
            Switched | RollingBack | Finishing | UpgradePhase::Finished
        );
        match self.forwards_ports && forwarded && self.transfer.is_none() {
            true => self.bypass_port(old_port),
            false => Some(old_port),
        }
    }
}

impl ClusterState {
    /// Returns the address at which the other members reach the server of `node`.
    #[must_use]
    pub fn replication_address(&self, node: NodeId) -> Option<(&str, u16)> {
        let (host, port) = self.members.get(&node)?.server()?;
        match &self.upgrade {
            Some(upgrade) => Some((host, upgrade.internal_port(port)?)),
            None => Some((host, port)),
        }
    }

    pub(super) fn update_upgrade(&mut self, id: &RequestId, update: &UpgradeUpdate, at: WallTime) -> Outcome {
        if self.level < UPGRADE_OPTIONS_LEVEL {
            let message = "some agents are too old for this; upgrade the agents listed by \"pgctl status\"";
            return Err(conflict("not-understood-by-all", message));
        }
        let upgrade = self.upgrade_mut(id)?;
        match update {
            UpgradeUpdate::Accept(names) => upgrade.accepted.clone_from(names),
            UpgradeUpdate::Health(health) => upgrade.health = Some(health.clone()),
            UpgradeUpdate::ForwardPorts(forwards) => {
                if !matches!(upgrade.phase, UpgradePhase::Following | UpgradePhase::Ready) {
                    return Err(super::upgrade::wrong_phase_error(
                        "before a cutover",
                        upgrade.phase,
                    ));
                }
                upgrade.forwards_ports = *forwards;
            }
            UpgradeUpdate::Adopt(before, after) => {
                self.merge(before, after, at)?;
            }
            UpgradeUpdate::Rows {
                sequence,
                database,
                finding,
            } => {
                self.check_row_finding(*sequence)?;
                self.upgrade_mut(id)?.record_rows(database, finding);
            }
        }
        self.upgrade_mut(id)?.updates += 1;
        Ok(Applied::Done)
    }
}
