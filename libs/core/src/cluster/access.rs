//! The record of issued and revoked user credentials, and of used invitations. An invitation lets a new node fetch the
//! cluster secret once.
//!
//! The record includes only the credentials that were reported to the cluster.

use super::EventKind;
use super::outcome::{Applied, Outcome, conflict};
use super::state::{ClusterState, Secrets};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The credentials known to the cluster, by name. Authenticated users are checked against this record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialRegistry {
    /// The latest credential issued for each name.
    pub granted: BTreeMap<String, IssuedCredential>,
    /// Credentials issued for a name up to this time are revoked.
    pub revoked: BTreeMap<String, WallTime>,
    /// For each node name, the issue time of the latest invitation that was used.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub joined: BTreeMap<String, WallTime>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedCredential {
    pub role: String,
    /// When the credential was issued.
    pub at: WallTime,
    /// When the credential expires.
    pub until: WallTime,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CredentialChange {
    /// A credential was issued that expires at `until`.
    Granted {
        role: String,
        until: WallTime,
    },
    Revoked,
    /// A node has used the invitation that was issued at `invited`.
    Joined {
        invited: WallTime,
    },
}

/// The maximum number of credentials recorded. Those that expire first are dropped first.
const MAX_CREDENTIALS: usize = 500;

impl CredentialRegistry {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.granted.is_empty() && self.revoked.is_empty() && self.joined.is_empty()
    }
}

impl ClusterState {
    pub(super) fn change_credential(
        &mut self,
        name: &str,
        change: &CredentialChange,
        at: WallTime,
    ) -> Outcome {
        match change {
            CredentialChange::Granted { role, until } => {
                let granted = IssuedCredential {
                    role: role.clone(),
                    at,
                    until: *until,
                };
                self.credentials.granted.insert(name.to_owned(), granted);
                self.record_event(
                    at,
                    EventKind::AccessGranted,
                    format!("credential \"{name}\" was issued with role \"{role}\""),
                );
            }
            CredentialChange::Revoked => {
                self.credentials.granted.remove(name);
                self.credentials.revoked.insert(name.to_owned(), at);
                self.record_event(
                    at,
                    EventKind::AccessRevoked,
                    format!("access of \"{name}\" was revoked"),
                );
            }
            CredentialChange::Joined { invited } => {
                if self
                    .credentials
                    .joined
                    .get(name)
                    .is_some_and(|used| used >= invited)
                {
                    return Err(conflict(
                        "invitation-used",
                        "the invitation has already been used",
                    ));
                }
                self.credentials.joined.insert(name.to_owned(), *invited);
                self.credentials.granted.remove(name);
                self.record_event(
                    at,
                    EventKind::InvitationUsed,
                    format!("node \"{name}\" received the cluster secret"),
                );
            }
        }
        while self.credentials.granted.len() > MAX_CREDENTIALS {
            let earliest = self
                .credentials
                .granted
                .iter()
                .min_by_key(|(_, credential)| credential.until);
            let Some(earliest) = earliest.map(|(name, _)| name.clone()) else {
                break;
            };
            self.credentials.granted.remove(&earliest);
        }
        Ok(Applied::Done)
    }

    pub(super) fn change_secrets(&mut self, secrets: &Secrets, at: WallTime) -> Outcome {
        self.retire_replication_password();
        self.secrets = secrets.clone();
        self.record_event(
            at,
            EventKind::PasswordsChanged,
            "the passwords of the agents' database roles were changed".to_owned(),
        );
        Ok(Applied::Done)
    }
}
