//! The role and state that the API shows for a member. Their names are released values.

use super::{NodeReport, Server};
use crate::cluster::MemberKind;

/// The role in which a member last reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberRole {
    Primary,
    Standby,
    Witness,
    Unknown,
}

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

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            MemberRole::Primary => "primary",
            MemberRole::Standby => "standby",
            MemberRole::Witness => "witness",
            MemberRole::Unknown => "unknown",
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

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            MemberState::Unknown => "unknown",
            MemberState::Silent => "silent",
            MemberState::Running => "running",
            MemberState::Streaming => "streaming",
            MemberState::CatchingUp => "catching-up",
            MemberState::Starting => "starting",
            MemberState::Down => "down",
            MemberState::NoData => "no-data",
            MemberState::Unusable => "unusable",
            MemberState::Busy => "busy",
            MemberState::Unresponsive => "unresponsive",
        }
    }
}
