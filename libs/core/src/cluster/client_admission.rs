//! Whether the cluster's servers accept client connections, as part of the replicated state.
//!
//! A major upgrade uses this to keep clients on only one of its two clusters. The error ID `older-word-on-clients` is a
//! released name that means "outdated change".

use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, EventKind};
use crate::time::WallTime;
use crate::view::NodeReport;
use serde::{Deserialize, Serialize};

/// Whether the cluster accepts clients. Another cluster may control this with messages that can be delayed, so each
/// change has a sequence number, and older ones are rejected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientAdmission {
    /// The sequence number of the latest change.
    #[serde(rename = "turn")]
    pub sequence: u64,
    /// The reason why all clients are rejected; `None` if they are accepted, subject to `pg_hba.conf`.
    pub refused: Option<String>,
}

impl ClientAdmission {
    /// Returns whether admission was never changed. That value is not serialized.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == ClientAdmission::default()
    }
}

/// The other cluster of a major upgrade, as seen from the one that has no clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OtherCluster {
    Old,
    /// Its ports are higher by `port_offset`.
    New {
        port_offset: u16,
    },
}

/// The first release, as its major and minor version, whose standbys and `pg_rewind` pass a server's login block.
const LOGIN_BLOCK_RELEASE: (u32, u32) = (0, 6);

impl NodeReport {
    /// Whether this node has a server that could not replicate from a primary that blocks logins.
    #[must_use]
    pub fn predates_login_block(&self) -> bool {
        let mut parts = self.agent_version.split('.').map(|part| part.parse::<u32>().ok());
        let release = parts.next().flatten().zip(parts.next().flatten());
        self.pg.is_some() && release.is_some_and(|release| release < LOGIN_BLOCK_RELEASE)
    }
}

impl ClusterState {
    /// Returns the cluster that has the clients or is about to get them, or `None` if this one accepts them.
    #[must_use]
    pub fn clients_elsewhere(&self) -> Option<OtherCluster> {
        self.clients.refused.as_ref()?;
        // Only the old cluster's state describes the upgrade.
        Some(
            self.upgrade
                .as_ref()
                .map_or(OtherCluster::Old, |upgrade| OtherCluster::New {
                    port_offset: upgrade.port_offset,
                }),
        )
    }

    pub(super) fn admit_clients(&mut self, requested: &ClientAdmission, at: WallTime) -> Outcome {
        if self.upgrade.is_some() {
            return Err(conflict(
                "upgrade-decides",
                "cannot change client access while a major upgrade controls it; see \"pgctl upgrade status\"",
            ));
        }
        let same_state = requested.refused.is_some() == self.clients.refused.is_some();
        if requested.sequence == self.clients.sequence && same_state {
            return Ok(Applied::Unchanged);
        }
        if requested.sequence <= self.clients.sequence {
            return Err(conflict(
                "older-word-on-clients",
                format!(
                    "client access change {} is out of date: change {} was already applied",
                    requested.sequence, self.clients.sequence
                ),
            ));
        }
        self.set_clients(requested.clone(), at);
        Ok(Applied::Done)
    }

    pub(super) fn set_clients(&mut self, requested: ClientAdmission, at: WallTime) {
        match (&self.clients.refused, &requested.refused) {
            (None, Some(why)) => self.record_event(at, EventKind::ClientsRefused, why.clone()),
            (Some(_), None) => self.record_event(
                at,
                EventKind::ClientsAdmitted,
                "client connections are accepted again, subject to pg_hba.conf".to_owned(),
            ),
            (Some(_), Some(_)) | (None, None) => {}
        }
        self.clients = requested;
    }
}
