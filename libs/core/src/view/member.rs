//! The role and state that the API shows for a member. Their names are released values.

use super::{NodeReport, Server};
use crate::cluster::MemberKind;
use crate::wire_names::wire_names;

/// The role in which a member last reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberRole {
    Primary,
    Standby,
    Witness,
    Unknown,
}

wire_names!(MemberRole {
    Primary => "primary",
    Standby => "standby",
    Witness => "witness",
    Unknown => "unknown",
});

impl MemberRole {
    #[must_use]
    pub fn of(kind: MemberKind, server: Option<&Server>) -> MemberRole {
        match (kind, server) {
            (MemberKind::Witness, _) => MemberRole::Witness,
            (MemberKind::Data, Some(Server::Primary(_))) => MemberRole::Primary,
            (MemberKind::Data, Some(Server::Standby(_))) => MemberRole::Standby,
            (MemberKind::Data, _) => MemberRole::Unknown,
        }
    }
}

/// The state of a member and its server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    /// The member, or its server, has not been reported yet.
    Unknown,
    /// The member has stopped reporting.
    Silent,
    /// A primary, a witness, or a standby without a WAL receiver.
    Running,
    Streaming,
    /// The standby's WAL receiver is not streaming yet.
    CatchingUp,
    Starting,
    Down,
    NoData,
    Unusable,
    Busy,
    Unresponsive,
}

wire_names!(MemberState {
    Unknown => "unknown",
    Silent => "silent",
    Running => "running",
    Streaming => "streaming",
    CatchingUp => "catching-up",
    Starting => "starting",
    Down => "down",
    NoData => "no-data",
    Unusable => "unusable",
    Busy => "busy",
    Unresponsive => "unresponsive",
});

impl MemberState {
    /// Returns the state according to a current report.
    #[must_use]
    pub fn reported(kind: MemberKind, report: &NodeReport) -> MemberState {
        match report.pg.as_ref().map(|pg| &pg.server) {
            None if kind == MemberKind::Witness => MemberState::Running,
            None => MemberState::Unknown,
            Some(Server::Primary(_)) => MemberState::Running,
            Some(Server::Standby(standby)) => match &standby.receiver {
                Some(receiver) if receiver.streaming => MemberState::Streaming,
                Some(_) => MemberState::CatchingUp,
                None => MemberState::Running,
            },
            Some(Server::Starting { .. }) => MemberState::Starting,
            Some(Server::Down) => MemberState::Down,
            Some(Server::NoData) => MemberState::NoData,
            Some(Server::Unusable { .. }) => MemberState::Unusable,
            Some(Server::Busy { .. }) => MemberState::Busy,
            Some(Server::Unresponsive { .. }) => MemberState::Unresponsive,
        }
    }
}
