//! Assesses and ranks the nodes as candidates for the next primary.
//!
//! Failovers, switchovers, site promotions, recoveries, hints and `pgctl status` all use [`Candidates::assess`]. They
//! differ only in the findings that they accept. Nothing here affects which commits survive: the safety checks of the
//! *promotion gate* decide whether a node may be promoted.
//!
//! A *grant* is the log entry that names the primary (the *lease holder*) of the next *epoch*. The *takeover checks*
//! are each agent's tests of what its node would need as a primary, such as its libraries and TLS files.

use super::{Cause, ClusterState, EpochRecord, MemberKind, PrimaryCondition};
use crate::ids::{Epoch, NodeId};
use crate::readiness::{Check, Readiness};
use crate::view::{
    ClusterView, NodeReport, PgObservation, SLOT_PREFIX, Server, StandbyView, UPGRADE_SLOT_PREFIX,
    WatchdogState,
};
use std::cmp::Reverse;

/// A standby with more bytes of WAL than this to replay is passed over if another one is equally fit.
const MAX_REPLAY_BACKLOG: u64 = 16 << 20;
const DEFAULT_SEGMENT_BYTES: u64 = 16 << 20;
/// The takeover checks whose failure keeps clients out, or gives them wrong rows.
pub(super) const CLIENT_CHECKS: [Check; 5] = [
    Check::Clients,
    Check::Libraries,
    Check::Poolers,
    Check::VirtualIp,
    Check::Collations,
];

/// Why a node is never chosen automatically. The text follows the node's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exclusion<'a> {
    NotAMember,
    Witness,
    Fenced,
    /// It requires a watchdog, and has none for this reason.
    NoWatchdog(&'a str),
    Maintenance,
    Tag(&'static str),
}

impl Exclusion<'_> {
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Exclusion::NotAMember => "is not a member",
            Exclusion::Witness => "is a witness and has no data",
            Exclusion::Fenced => "is fenced",
            Exclusion::NoWatchdog(_) => "lacks its required watchdog",
            Exclusion::Maintenance => "is in maintenance",
            Exclusion::Tag(text) => text,
        }
    }
}

/// How a node's server gets WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replication {
    /// The node has not reported recently.
    Unknown,
    NoStandby,
    Diverged,
    Disconnected,
    Cascading,
    Streaming,
}

/// What speaks for and against the promotion of one node.
#[derive(Debug, Clone)]
pub struct Fitness<'a> {
    pub node: NodeId,
    pub exclusion: Option<Exclusion<'a>>,
    pub replication: Replication,
    pub standby: Option<&'a StandbyView>,
    /// What the probes have found, as text that follows the node's name.
    pub health_problem: Option<&'static str>,
    /// The latest epoch that the node was granted since a primary last accepted writes.
    pub failed_attempt: Option<Epoch>,
    /// Each failed takeover check, with its cause and remedy.
    pub failed_checks: Vec<(Check, &'a str, &'a str)>,
    /// The consumers' logical slots of which the node is not known to have a usable copy.
    pub lost_slots: Vec<&'a str>,
    /// Whether unarchived WAL takes more space than is still free.
    pub is_filling_up: bool,
    pub rank: Rank,
}

/// The preference among nodes that would keep the same commits. The greatest wins, and earlier fields weigh more.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    is_eligible: bool,
    /// Each node gets its turn, because one that has just failed may not reach a majority.
    failed_attempt: Reverse<Option<Epoch>>,
    /// Failures are counted, so that one which all nodes share hides no other.
    failed_client_checks: Reverse<usize>,
    is_healthy: bool,
    /// The consumers' logical slots that a promotion would lose.
    lost_slots: Reverse<usize>,
    /// The node's copies of the slots of a major upgrade.
    upgrade_slots: usize,
    /// The slots of which the node itself reports that it has no usable copy.
    unusable_copies: Reverse<usize>,
    has_space: bool,
    other_failed_checks: Reverse<usize>,
    /// The node's copies of all slots that are not the agents' own.
    other_slots: usize,
    priority: u32,
    is_at_primarys_site: bool,
    replays_quickly: bool,
}

impl Fitness<'_> {
    #[must_use]
    pub fn is_eligible(&self) -> bool {
        self.exclusion.is_none()
    }

    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.health_problem.is_none()
    }

    /// Returns whether the node keeps more replication slots of any kind than `other`.
    #[must_use]
    pub fn keeps_more_slots_than(&self, other: &Fitness<'_>) -> bool {
        let slots = |it: Rank| {
            (
                it.lost_slots,
                it.upgrade_slots,
                it.unusable_copies,
                it.other_slots,
            )
        };
        slots(self.rank) > slots(other.rank)
    }

    /// Returns the bytes of WAL that the standby has received but not replayed.
    #[must_use]
    pub fn replay_backlog(&self) -> Option<u64> {
        self.standby.map(replay_backlog)
    }
}

fn replay_backlog(standby: &StandbyView) -> u64 {
    standby.position.lsn.bytes_since(standby.replay)
}

/// The evidence by which nodes are assessed.
#[derive(Debug, Clone)]
pub struct Candidates<'a> {
    pub(super) state: &'a ClusterState,
    recent: Vec<&'a NodeReport>,
    /// The lease holder's latest report and observation, whatever their age.
    pub(super) primary_report: Option<&'a NodeReport>,
    pub(super) primary: Option<&'a PgObservation>,
}

impl<'a> Candidates<'a> {
    /// Assesses by the `recent` reports.
    pub fn new(state: &'a ClusterState, recent: impl IntoIterator<Item = &'a NodeReport>) -> Candidates<'a> {
        let recent = Vec::from_iter(recent);
        let primary_report = recent.iter().copied().find(|it| state.holder == Some(it.node));
        Candidates {
            state,
            recent,
            primary_report,
            primary: primary_report.and_then(|it| it.pg.as_ref()),
        }
    }

    /// Assesses by the reports in `view` that are recent, and by the primary's last one.
    pub fn in_view(
        state: &'a ClusterState,
        view: &'a ClusterView,
        is_recent: impl Fn(NodeId) -> bool,
    ) -> Candidates<'a> {
        let primary_report = state
            .holder
            .and_then(|holder| Some(&*view.reports.get(&holder)?.1));
        let recent = view.reports.iter().filter(|(node, _)| is_recent(**node));
        Candidates {
            state,
            recent: recent.map(|(_, (_, report))| &**report).collect(),
            primary_report,
            primary: primary_report.and_then(|it| it.pg.as_ref()),
        }
    }

    /// Uses the lease holder's own observation, which is newer than its report.
    #[must_use]
    pub fn with_primary(self, primary: &'a PgObservation) -> Candidates<'a> {
        Candidates {
            primary: Some(primary),
            ..self
        }
    }

    pub(super) fn report(&self, node: NodeId) -> Option<&'a NodeReport> {
        self.recent.iter().copied().find(|it| it.node == node)
    }

    /// Returns a node's recent observation of its server.
    #[must_use]
    pub fn observation(&self, node: NodeId) -> Option<&'a PgObservation> {
        self.report(node)?.pg.as_ref()
    }

    /// Returns the lease holder's last observation, if that is of the data directory which served clients.
    #[must_use]
    pub fn last_primary(&self) -> Option<&'a PgObservation> {
        self.primary
            .filter(|pg| self.state.promotion.is_some() && self.state.was_granted_with(pg.data))
    }

    #[must_use]
    pub fn primary_condition(&self) -> PrimaryCondition {
        self.primary
            .map_or(PrimaryCondition::Absent, PrimaryCondition::observed)
    }

    /// Assesses the data nodes other than the lease holder.
    pub fn standbys(&self) -> impl Iterator<Item = Fitness<'a>> {
        let nodes = self.state.data_members().map(|(node, _)| node);
        nodes
            .filter(|node| self.state.holder != Some(*node))
            .map(|node| self.assess(node))
    }

    #[must_use]
    pub fn assess(&self, node: NodeId) -> Fitness<'a> {
        let (report, pg) = (self.report(node), self.observation(node));
        let readiness = report.and_then(|it| it.readiness.as_ref());
        let expected = self.state.expected_slots(self.last_primary()).into_iter();
        let lost = expected.filter(|name| pg.is_none_or(|pg| !pg.has_usable_slot(name)));
        let standby = pg.and_then(|pg| match &pg.server {
            Server::Standby(standby) => Some(standby),
            _ => None,
        });
        let mut fitness = Fitness {
            node,
            exclusion: self.exclusion(node),
            replication: self.replication(node, standby),
            standby,
            health_problem: pg.and_then(|pg| health_problem(pg, self.state.settings.disk_reserve_bytes)),
            failed_attempt: self
                .state
                .grants_since_writes()
                .find(|it| it.holder == node)
                .map(|it| it.epoch),
            failed_checks: readiness.into_iter().flat_map(Readiness::failures).collect(),
            lost_slots: lost.map(String::as_str).collect(),
            is_filling_up: report.is_some_and(NodeReport::is_filling_up),
            rank: Rank::default(),
        };
        fitness.rank = self.rank(&fitness, pg);
        fitness
    }

    fn rank(&self, fitness: &Fitness<'_>, pg: Option<&PgObservation>) -> Rank {
        let (state, node) = (self.state, fitness.node);
        // The slots have their own places in the ranking.
        let failed_checks = fitness.failed_checks.iter().map(|(check, ..)| *check);
        let (client_checks, other_checks): (Vec<Check>, Vec<Check>) = failed_checks
            .filter(|check| *check != Check::Slots)
            .partition(|check| CLIENT_CHECKS.contains(check));
        let copies = self.slot_copies(pg);
        let last_primary = state.last_writable_grant().map(|it| it.holder).or(state.holder);
        Rank {
            is_eligible: fitness.is_eligible(),
            failed_attempt: Reverse(fitness.failed_attempt),
            failed_client_checks: Reverse(client_checks.len()),
            is_healthy: fitness.is_healthy(),
            lost_slots: Reverse(fitness.lost_slots.len()),
            upgrade_slots: copies
                .iter()
                .filter(|name| name.starts_with(UPGRADE_SLOT_PREFIX))
                .count(),
            unusable_copies: Reverse(pg.map_or(0, |it| it.missing_slots.names.len())),
            has_space: !fitness.is_filling_up,
            other_failed_checks: Reverse(other_checks.len()),
            other_slots: copies.len(),
            priority: state.priority(node),
            is_at_primarys_site: last_primary.is_none_or(|it| !state.in_different_sites(it, node)),
            replays_quickly: fitness
                .replay_backlog()
                .is_none_or(|bytes| bytes <= MAX_REPLAY_BACKLOG),
        }
    }

    /// Returns the slots in `pg` that are not the agents' own, and that the last primary may have had too.
    fn slot_copies<'pg>(&self, pg: Option<&'pg PgObservation>) -> Vec<&'pg String> {
        let originals = self.last_primary().and_then(|it| it.slot_names.as_ref());
        let is_copy =
            |name: &String| !name.starts_with(SLOT_PREFIX) && originals.is_none_or(|all| all.contains(name));
        let names = pg.and_then(|it| it.slot_names.as_deref()).unwrap_or_default();
        names.iter().filter(|name| is_copy(name)).collect()
    }

    fn exclusion(&self, node: NodeId) -> Option<Exclusion<'a>> {
        let state = self.state;
        let watchdog = self.report(node).and_then(|it| it.watchdog.as_ref());
        let missing_watchdog = watchdog.filter(|it| it.required && it.state == WatchdogState::Absent);
        let Some(member) = state.members.get(&node) else {
            return Some(Exclusion::NotAMember);
        };
        if member.kind == MemberKind::Witness {
            Some(Exclusion::Witness)
        } else if state.fenced.contains_key(&node) {
            Some(Exclusion::Fenced)
        } else if let Some(watchdog) = missing_watchdog {
            Some(Exclusion::NoWatchdog(&watchdog.detail))
        } else if state.maintenance.contains(&node) {
            Some(Exclusion::Maintenance)
        } else {
            state.no_failover_reason(node).map(Exclusion::Tag)
        }
    }

    fn replication(&self, node: NodeId, standby: Option<&StandbyView>) -> Replication {
        let state = self.state;
        let cascades = |standby: &StandbyView| {
            let source = state.streams_from(node).filter(|it| state.holder != Some(*it));
            let address = source.and_then(|it| state.replication_address(it));
            standby
                .upstream
                .as_ref()
                .is_some_and(|it| address == Some((&it.host, it.port)))
        };
        match standby {
            None if self.report(node).is_none() => Replication::Unknown,
            None => Replication::NoStandby,
            Some(_) if self.observation(node).is_some_and(|it| it.diverged.is_some()) => {
                Replication::Diverged
            }
            Some(standby) if !standby.receiver.as_ref().is_some_and(|it| it.streaming) => {
                Replication::Disconnected
            }
            Some(standby) if cascades(standby) => Replication::Cascading,
            Some(_) => Replication::Streaming,
        }
    }
}

fn health_problem(pg: &PgObservation, reserve: u64) -> Option<&'static str> {
    if pg.probes.disks.iter().any(|disk| !disk.has_headroom(reserve)) {
        return Some("is low on disk space");
    }
    (!pg.probes.is_fit_for_primary(reserve)).then_some("responds slowly or crashes repeatedly")
}

impl NodeReport {
    /// Returns whether unarchived WAL takes more space than is still free. Assumes the default segment size.
    #[must_use]
    pub fn is_filling_up(&self) -> bool {
        let free = self.pg.as_ref().and_then(|pg| pg.probes.wal_disk()?.free_bytes);
        free.zip(self.archive.as_ref())
            .is_some_and(|(free, archive)| archive.ready.saturating_mul(DEFAULT_SEGMENT_BYTES) > free)
    }
}

impl ClusterState {
    /// Returns the latest grant whose primary accepted writes.
    #[must_use]
    pub fn last_writable_grant(&self) -> Option<&EpochRecord> {
        self.history.iter().rfind(|grant| grant.opened_at.is_some())
    }

    /// Returns the latest grant under which `timeline` was written.
    #[must_use]
    pub fn last_grant_of_timeline(&self, timeline: pg_formats::TimelineId) -> Option<&EpochRecord> {
        self.history.iter().rfind(|grant| grant.timeline == timeline)
    }

    /// Returns the grants after `last_writable_grant`, newest first. A `PledgeRepair` is omitted, because it keeps the
    /// same primary running.
    pub fn grants_since_writes(&self) -> impl Iterator<Item = &EpochRecord> + Clone {
        let grants = self
            .history
            .iter()
            .rev()
            .take_while(|grant| grant.opened_at.is_none());
        grants.filter(|grant| grant.cause != Cause::PledgeRepair)
    }
}
