//! Checks "A primary that cannot serve" in `docs/safety.md`: every such fault in each layout and mode, with each Raft
//! leader, with and without the primary's cooperation.

use crate::clock::{MS, Time};
use crate::enumeration::{First, advance, healthy_cluster};
use crate::postgres::RunState;
use crate::raft::{id, index};
use crate::world::World;
use agent_core::cluster::{EpochRecord, SyncMode};
use agent_core::ids::{Epoch, NodeId};
use agent_core::service::{CommitProgress, ServiceReport};
use agent_core::shared::Shared;
use agent_core::view::NodeReport;
use agent_decide::observer::{Observer, Response, control, subject};
use pg_formats::{Lsn, TimelineId};

const PROBE_INTERVAL: Time = 1_000 * MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// No other machine reaches the first primary's PostgreSQL port.
    PortClosed,
    /// The first primary answers queries, but flushes no WAL.
    WalStalls,
    /// Most probes of the first primary fail.
    Lossy,
    /// Whichever node is the primary fails its logins.
    FollowsTheRole,
    /// One observer cannot reach the primary's port. The applications are idle.
    OneObserver,
    /// No observer reaches any server. The applications are idle.
    AllObservers,
    /// The primary accepts no logins, but open sessions commit.
    OnlyLogins,
    /// The standing faults of `liveness`.
    CutLinks,
}

impl Fault {
    const ALL: [Fault; 7] = [
        Fault::PortClosed,
        Fault::WalStalls,
        Fault::Lossy,
        Fault::FollowsTheRole,
        Fault::OneObserver,
        Fault::AllObservers,
        Fault::OnlyLogins,
    ];

    fn expected_failovers(self) -> usize {
        usize::from(!matches!(
            self,
            Fault::OneObserver | Fault::AllObservers | Fault::OnlyLogins
        ))
    }
}

/// Each hides the evidence for one rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mutant {
    OneObserverDecides,
    NoControl,
    CommitsDoNotCount,
    NoProbation,
    LastStandbyIsDropped,
    VotersKeepRenewing,
}

#[derive(Default)]
struct NodeState {
    subject: Option<(NodeId, TimelineId)>,
    observer: Observer,
    next_probe: Time,
    report: Option<ServiceReport>,
}

/// The fault and the observers. Other runs have neither.
pub struct ServiceTest {
    fault: Fault,
    first_primary: usize,
    cooperates: bool,
    mutant: Option<Mutant>,
    nodes: Vec<NodeState>,
}

impl World {
    /// Returns whether applications commit on the primary `node`.
    pub fn has_applications(&self, node: usize) -> bool {
        self.service.as_ref().is_none_or(|test| match test.fault {
            Fault::PortClosed | Fault::WalStalls | Fault::Lossy => node != test.first_primary,
            Fault::FollowsTheRole | Fault::OneObserver | Fault::AllObservers => false,
            Fault::OnlyLogins | Fault::CutLinks => true,
        })
    }

    /// Starts observers whose probes fail only over cut links.
    pub fn start_observers(&mut self) {
        self.start_observers_of(Fault::CutLinks, 0);
    }

    fn start_observers_of(&mut self, fault: Fault, first_primary: usize) {
        let nodes = self.nodes.iter().map(|_| NodeState::default()).collect();
        self.service.get_or_insert(ServiceTest {
            fault,
            first_primary,
            cooperates: true,
            mutant: None,
            nodes,
        });
    }

    pub fn withholds_lease(&self, node: usize, epoch: Epoch) -> bool {
        self.service.as_ref().is_some_and(|test| {
            let withholds = test.nodes[node]
                .report
                .as_ref()
                .is_some_and(|it| it.withholds_lease);
            withholds && self.state(node).epoch == epoch && test.mutant != Some(Mutant::VotersKeepRenewing)
        })
    }

    /// Runs the node's observer as `driver/observer.rs` does, and adds the result to its report.
    pub fn measure_primary(&mut self, node: usize, report: &mut NodeReport) {
        let Some(mut test) = self.service.take() else {
            return;
        };
        let (state, now) = (self.state(node), self.nodes[node].clock.mono(self.now));
        if let Some(pg) = &mut report.pg {
            let is_steady = test.fault == Fault::OnlyLogins && test.mutant != Some(Mutant::CommitsDoNotCount);
            pg.probes.steady_commits_per_s = Some(if is_steady { 3 } else { 1 });
        }
        let measured = subject(&state, id(node), &self.agent(node).reports, now);
        if test.nodes[node].subject != measured {
            test.nodes[node] = NodeState {
                subject: measured,
                observer: Observer::new(state.timeline),
                ..NodeState::default()
            };
        }
        if let Some((primary, _)) = measured {
            let view = self.agent(node).reports.clone();
            let reports = agent_decide::observer::relevant_reports(&state, &view, now);
            if self.now >= test.nodes[node].next_probe {
                let response = self.probe(&test, node, index(primary));
                let own = &mut test.nodes[node];
                own.next_probe = self.now + PROBE_INTERVAL;
                own.observer.begin(true, now);
                own.observer.end(response, now);
                own.observer.begin_control(now);
                let has_path = test.fault != Fault::AllObservers || test.mutant == Some(Mutant::NoControl);
                let is_connected = |other| self.net.is_connected(node, index(other));
                if has_path && control(&state, id(node), &reports).is_some_and(is_connected) {
                    own.observer.control_answered(now);
                }
            }
            let is_bound = !report.voter.bound_for.is_zero();
            let own = &mut test.nodes[node];
            own.report = Some(own.observer.tick(&state, &reports, is_bound, now));
        }
        let mut reported = test.nodes[node].report.as_ref();
        if test.mutant == Some(Mutant::OneObserverDecides) {
            let all = test.nodes.iter().filter_map(|node| node.report.as_ref());
            reported = reported.and(all.max_by_key(|it| it.overdue_ms));
        }
        report.service = reported.cloned();
        if let Some(service) = report
            .service
            .as_mut()
            .filter(|_| test.mutant == Some(Mutant::NoProbation))
        {
            service.served_ms = u64::MAX;
        }
        self.service = Some(test);
    }

    /// Returns whether a primary gives up its lease when the voters withhold it.
    pub fn primary_cooperates(&self) -> bool {
        self.service.as_ref().is_none_or(|test| test.cooperates)
    }

    /// Implements `Mutant::LastStandbyIsDropped`.
    pub fn hide_doubts(&self, node: usize, report: &mut Shared<NodeReport>) {
        let is_hidden = |test: &ServiceTest| {
            test.first_primary == node && test.mutant == Some(Mutant::LastStandbyIsDropped)
        };
        if self.service.as_ref().is_some_and(is_hidden)
            && let Some(service) = &mut report.service
        {
            service.has_doubts = false;
        }
    }

    fn probe(&mut self, test: &ServiceTest, from: usize, primary: usize) -> Response {
        let is_first = primary == test.first_primary;
        let fails = match test.fault {
            Fault::PortClosed => is_first,
            Fault::Lossy => is_first && !(self.now / PROBE_INTERVAL).is_multiple_of(6),
            Fault::WalStalls => false,
            Fault::CutLinks => !self.net.is_connected(from, primary),
            Fault::OneObserver => from == (primary + 1) % self.nodes.len(),
            Fault::FollowsTheRole | Fault::AllObservers | Fault::OnlyLogins => true,
        };
        if fails || self.nodes[primary].server.run != RunState::Primary {
            return Response::Failed("timed out".to_owned());
        }
        let flushed = if is_first && test.fault == Fault::WalStalls {
            0
        } else {
            self.now
        };
        let progress = CommitProgress {
            xmax: self.now,
            wal: Lsn(flushed),
        };
        Response::Answered {
            progress,
            query_ms: 1,
            wal_writer_delay: std::time::Duration::from_millis(200),
        }
    }
}

/// Returns the first case that fails.
fn first_violation(mutant: Option<Mutant>) -> Option<String> {
    for (data_nodes, witnesses) in [(3, 0), (2, 1), (5, 0)] {
        for mode in [SyncMode::Quorum, SyncMode::Strict, SyncMode::Async] {
            for leader in 0..data_nodes + witnesses {
                for (fault, cooperates) in Fault::ALL.into_iter().flat_map(|it| [(it, false), (it, true)]) {
                    let case =
                        format!("{data_nodes}+{witnesses} {mode:?} leader {leader} {fault:?} {cooperates}");
                    let verbose = std::env::var("PGCTL_SIM_CASE").is_ok_and(|name| name == case);
                    let world =
                        healthy_cluster((data_nodes, witnesses), mode, leader, leader as u64, verbose);
                    if let Err(violation) = run(world, fault, cooperates, mutant) {
                        return Some(format!("{case}: {violation}"));
                    }
                }
            }
        }
    }
    None
}

fn run(mut world: World, fault: Fault, cooperates: bool, mutant: Option<Mutant>) -> Result<(), String> {
    let before = world.raft.newest().clone();
    let first_primary = index(before.holder.ok_or("no primary")?);
    world.convergence_deadline = Time::MAX;
    world.net.closed_port = (fault == Fault::PortClosed).then_some(first_primary);
    world.service = Some(ServiceTest {
        fault,
        first_primary,
        cooperates,
        mutant,
        nodes: world.nodes.iter().map(|_| NodeState::default()).collect(),
    });
    // The number of failovers must be reached within 30 s, and then stay.
    for seconds in [30, 60] {
        advance(&mut world, seconds * 1_000 * MS);
        let state = world.raft.newest();
        // A promotion occasionally fails, and is then repeated on another node.
        let served = |grant: &&EpochRecord| grant.epoch > before.epoch && grant.opened_at.is_some();
        let failovers = state.history.iter().filter(served).count();
        if let Some(violation) = &world.checks.violation {
            return Err(violation.clone());
        } else if failovers != fault.expected_failovers()
            || (failovers == 1) == (state.holder == before.holder)
        {
            return Err(format!("{failovers} failovers, to {:?}", state.holder));
        } else if state.promotion.is_none() {
            return Err(format!(
                "the primary accepts no writes: {}",
                world.convergence_blocker()
            ));
        }
    }
    Ok(())
}

#[test]
fn a_primary_is_replaced_once_if_it_cannot_serve_and_otherwise_never() {
    assert_eq!(first_violation(None), None);
    for mutant in [
        Mutant::OneObserverDecides,
        Mutant::NoControl,
        Mutant::CommitsDoNotCount,
        Mutant::NoProbation,
        Mutant::LastStandbyIsDropped,
        Mutant::VotersKeepRenewing,
    ] {
        let violation = first_violation(Some(mutant));
        eprintln!("{mutant:?}: {violation:?}");
        assert!(violation.is_some(), "{mutant:?} survives");
    }
}

/// In `quorum` mode, a primary that dropped its standbys in order to make its first commit could not be replaced.
#[test]
fn a_primary_whose_port_is_closed_from_its_start_is_replaced() {
    for (layout, first) in [(3, 0), (2, 1), (5, 0)]
        .into_iter()
        .flat_map(|it| [(it, First::RestartInPlace), (it, First::Switchover)])
    {
        for (mode, leader) in
            (0..layout.0 + layout.1).flat_map(|it| [(SyncMode::Quorum, it), (SyncMode::Strict, it)])
        {
            // In this mode, the last standby is promoted without a synchronous standby, so nothing can replace it.
            if (layout.0, first, mode) == (2, First::Switchover, SyncMode::Quorum) {
                continue;
            }
            let case = format!("{layout:?} {first:?} {mode:?} leader {leader}");
            let verbose = std::env::var("PGCTL_SIM_CASE").is_ok_and(|name| name == case);
            let mut world = healthy_cluster(layout, mode, leader, leader as u64, verbose);
            let before = world.lease_holder();
            first.begin(&mut world);
            world.standing = Default::default();
            world.convergence_deadline = Time::MAX;
            while world.nodes[before].server.run == RunState::Primary {
                advance(&mut world, MS);
            }
            let closed = index(world.raft.newest().switchover.as_ref().expect("a switchover").to);
            world.net.closed_port = Some(closed);
            world.start_observers_of(Fault::PortClosed, closed);
            advance(&mut world, 30_000 * MS);
            let serves = world.raft.newest().promotion.is_some() && world.lease_holder() != closed;
            assert_eq!(world.checks.violation, None, "{case}");
            assert!(serves, "{case}: {}", world.convergence_blocker());
            let mut grants = world.raft.newest().history.iter();
            let is_marked = |grant: &EpochRecord| grant.why.contains(EpochRecord::UNABLE_TO_SERVE_MARKER);
            assert!(
                grants.next_back().is_some_and(is_marked),
                "{case}: the probation has not begun"
            );
        }
    }
}
