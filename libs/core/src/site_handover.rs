//! Checks that writes can move between two sites without a lost commit or a second primary. One site runs the active
//! cluster, and the other a standby cluster that replicates from it.
//!
//! The two clusters share no Raft log, so the only evidence is what the other site's servers answer on a replication
//! connection. A server that answers without revealing its role counts as a possible primary.

use crate::view::Server;
use pg_formats::{Position, SystemId};
use serde::{Deserialize, Serialize};

/// The result of probing one server of the other site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteServer {
    /// `host:port`
    pub address: String,
    pub state: RemoteState,
}

/// The state of a server at the other site, as determined by a probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum RemoteState {
    /// The machine did not answer.
    Unreachable,
    /// The machine answered, but nothing listens on the port.
    Stopped,
    /// The server accepts TCP connections, but the login or the query failed.
    Unknown {
        error: String,
    },
    Primary {
        system_id: SystemId,
    },
    Standby {
        system_id: SystemId,
        /// The server's end of WAL.
        position: Position,
        /// Whether the server belongs to a pgctl cluster that can promote it automatically.
        may_fail_over: bool,
    },
}

/// The reason why writes cannot move to another site.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("server {0} of the other site is a primary and accepts writes")]
    Primary(String),
    #[error("server {address} of the other site is running, but its role could not be determined: {error}")]
    UnknownRole { address: String, error: String },
    #[error("server {0} of the other site belongs to an active cluster, which can promote it at any time")]
    ActiveCluster(String),
    #[error("{server} has WAL up to {theirs}, but the node to be promoted has it only up to {ours}")]
    MissingWal {
        server: String,
        theirs: Position,
        ours: Position,
    },
    #[error("this cluster is still fetching WAL from server {0} of the other site")]
    Fetching(String),
    #[error("node \"{0}\" may have WAL that the other nodes lack, but its server does not respond")]
    UnknownPosition(String),
    #[error("no server of the other site is reachable and has a copy of this database cluster")]
    NoSuccessor,
    #[error("the other site has received WAL up to {theirs}, but this cluster wrote up to {ours}")]
    SuccessorBehind { theirs: Position, ours: Position },
}

/// Returns whether a server at `position` lacks WAL that a server at `other` has. The LSN of a timeline switch belongs
/// to both timelines.
#[must_use]
pub fn is_behind(position: Position, other: Position) -> bool {
    position < other && position.lsn != other.lsn
}

/// Returns whether a node has WAL whose end it cannot report. Such a node may be the only one that received the last
/// commits.
#[must_use]
pub fn has_unknown_wal(server: &Server) -> bool {
    match server {
        Server::Down | Server::Starting { .. } | Server::Unresponsive { .. } | Server::Unusable { .. } => {
            true
        }
        // A copy or a rewind replaces the node's WAL.
        Server::NoData | Server::Busy { .. } | Server::Standby(_) | Server::Primary(_) => false,
    }
}

/// Checks that a standby cluster whose most advanced node is at `ours` may be promoted. An unreachable site does not
/// block the promotion, because that is the disaster for which the standby cluster exists.
///
/// # Errors
/// The other site may still accept writes, or has WAL that is missing here.
pub fn may_promote(system: SystemId, ours: Position, others: &[RemoteServer]) -> Result<(), Obstacle> {
    let mut missing_wal = None;
    for server in others {
        let address = server.address.clone();
        match &server.state {
            RemoteState::Unreachable | RemoteState::Stopped => {}
            RemoteState::Primary { system_id } | RemoteState::Standby { system_id, .. }
                if *system_id != system => {}
            RemoteState::Primary { .. } => return Err(Obstacle::Primary(address)),
            RemoteState::Standby {
                may_fail_over: true, ..
            } => return Err(Obstacle::ActiveCluster(address)),
            RemoteState::Standby { position, .. } if is_behind(ours, *position) => {
                let server = format!("server {address} of the other site");
                missing_wal = Some(Obstacle::MissingWal {
                    server,
                    theirs: *position,
                    ours,
                });
            }
            RemoteState::Standby { .. } => {}
            RemoteState::Unknown { error } => {
                // Several nodes probe each server, and another node's login may have succeeded.
                let identified = |other: &RemoteServer| {
                    other.address == address
                        && matches!(
                            other.state,
                            RemoteState::Primary { .. } | RemoteState::Standby { .. }
                        )
                };
                if !others.iter().any(identified) {
                    return Err(Obstacle::UnknownRole {
                        address,
                        error: error.clone(),
                    });
                }
            }
        }
    }
    missing_wal.map_or(Ok(()), Err)
}

/// Returns why an active stream from the server at `address` prevents a promotion. That server counts as a primary,
/// unless a probe shows a standby that its cluster cannot promote.
#[must_use]
pub fn stream_obstacle(address: String, others: &[RemoteServer]) -> Obstacle {
    let is_demoted = |server: &RemoteServer| {
        server.address == address
            && matches!(
                server.state,
                RemoteState::Standby {
                    may_fail_over: false,
                    ..
                }
            )
    };
    match others.iter().any(is_demoted) {
        true => Obstacle::Fetching(address),
        false => Obstacle::Primary(address),
    }
}

/// Returns whether the other site may be only temporarily down: none of its servers responds, but a machine is up and
/// may be restarting its server.
#[must_use]
pub fn may_be_restarting(others: &[RemoteServer]) -> bool {
    let mut states = others.iter().map(|server| &server.state);
    states.clone().any(|state| *state == RemoteState::Stopped)
        && states.all(|state| matches!(state, RemoteState::Stopped | RemoteState::Unreachable))
}

/// Returns whether the other site has already been promoted, in which case there is nothing to hand over.
#[must_use]
pub fn has_primary(system_id: SystemId, others: &[RemoteServer]) -> bool {
    others
        .iter()
        .any(|server| server.state == RemoteState::Primary { system_id })
}

/// Returns whether a server of the other site is known to be a standby, and none to be a primary.
#[must_use]
pub fn has_only_standbys(others: &[RemoteServer]) -> bool {
    let mut states = others.iter().map(|server| &server.state);
    states
        .clone()
        .any(|state| matches!(state, RemoteState::Standby { .. }))
        && !states.any(|state| matches!(state, RemoteState::Primary { .. }))
}

/// Returns whether every server of the other site is known to be a standby that pgctl does not promote automatically.
/// A server can have several results, one from each node that has probed it.
#[must_use]
pub fn is_standby_site(others: &[RemoteServer]) -> bool {
    let stays_standby = |server: &RemoteServer| {
        others.iter().any(|other| {
            other.address == server.address
                && matches!(
                    other.state,
                    RemoteState::Standby {
                        may_fail_over: false,
                        ..
                    }
                )
        })
    };
    has_only_standbys(others) && others.iter().all(stays_standby)
}

/// Checks that a standby of the other site has this cluster's WAL up to `ours`.
///
/// # Errors
/// No standby at the other site is known to have that WAL.
pub fn has_received(system: SystemId, ours: Position, others: &[RemoteServer]) -> Result<(), Obstacle> {
    let positions = others.iter().filter_map(|server| match server.state {
        RemoteState::Standby {
            system_id, position, ..
        } if system_id == system => Some(position),
        _ => None,
    });
    let unknown = |server: &RemoteServer| match &server.state {
        RemoteState::Unknown { error } => Some(Obstacle::UnknownRole {
            address: server.address.clone(),
            error: error.clone(),
        }),
        _ => None,
    };
    match positions.max() {
        Some(theirs) if is_behind(theirs, ours) => Err(Obstacle::SuccessorBehind { theirs, ours }),
        Some(_) => Ok(()),
        None => Err(others.iter().find_map(unknown).unwrap_or(Obstacle::NoSuccessor)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_formats::{Lsn, TimelineId};

    #[test]
    fn a_source_that_is_down_or_between_primaries_is_no_standby_site() {
        let system_id = SystemId(1);
        let standby = |may_fail_over| RemoteState::Standby {
            system_id,
            position: Position {
                timeline: TimelineId(1),
                lsn: Lsn(1),
            },
            may_fail_over,
        };
        for (a, b, expected) in [
            (standby(false), standby(false), (true, true)),
            (standby(true), standby(true), (true, false)),
            (standby(false), RemoteState::Unreachable, (true, false)),
            (standby(false), RemoteState::Primary { system_id }, (false, false)),
            (RemoteState::Stopped, RemoteState::Unreachable, (false, false)),
        ] {
            let servers = [("a", a), ("b", b)].map(|(address, state)| RemoteServer {
                address: address.to_owned(),
                state,
            });
            assert_eq!(
                (has_only_standbys(&servers), is_standby_site(&servers)),
                expected,
                "{servers:?}"
            );
        }
        assert!(!is_standby_site(&[]));
    }
}
