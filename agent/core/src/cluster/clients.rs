//! Whether the cluster's servers let clients in.

use super::apply::{Outcome, conflict};
use super::{Applied, ClusterState};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};

/// Who decides about a cluster's clients may be another cluster, whose word can be late. So each word has a number, and an older
/// one is refused.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// Counts the words.
    pub turn: u64,
    /// Why nobody is let in; `None`: everybody is whom the access rules let in.
    pub refused: Option<String>,
}

impl Admission {
    /// What a cluster has of which nobody ever said anything: it is not written down.
    #[must_use]
    pub fn is_usual(&self) -> bool {
        *self == Admission::default()
    }
}

impl ClusterState {
    pub(super) fn admit_clients(&mut self, wanted: &Admission, at: WallTime) -> Outcome {
        if self.upgrade.is_some() {
            return Err(conflict(
                "upgrade-decides",
                "cannot change client access while a major upgrade controls it; see \"pgctl upgrade status\"",
            ));
        }
        let same_way = wanted.refused.is_some() == self.clients.refused.is_some();
        if wanted.turn == self.clients.turn && same_way {
            return Ok(Applied::Unchanged);
        }
        if wanted.turn <= self.clients.turn {
            return Err(conflict(
                "older-word-on-clients",
                format!(
                    "client access change {} is out of date: change {} was already applied",
                    wanted.turn, self.clients.turn
                ),
            ));
        }
        self.set_clients(wanted.clone(), at);
        Ok(Applied::Done)
    }

    pub(super) fn set_clients(&mut self, wanted: Admission, at: WallTime) {
        match (&self.clients.refused, &wanted.refused) {
            (None, Some(why)) => self.record(at, "clients-refused", why.clone()),
            (Some(_), None) => self.record(
                at,
                "clients-admitted",
                "client connections are accepted again, subject to pg_hba.conf".to_owned(),
            ),
            (Some(_), Some(_)) | (None, None) => {}
        }
        self.clients = wanted;
    }
}
