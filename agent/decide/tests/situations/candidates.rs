//! Tests which standby is promoted in a failover. The primary n1 has failed, and n2 and n3 are the candidates. A
//! candidate's backlog of WAL to archive or replay matters only if choosing the other loses no commit.
//!
//! Before a failover, each standby *pledges*: it stops following the old primary and reports its WAL position. The
//! coordinator collects these replies in `view.memory.round`, and then proposes the new primary with `ChangeEpoch`.
//!
//! In the fixtures, `at` and `pledged_at` take a timeline and an LSN, and `rule(epoch, primary, k, members)` makes
//! commits wait for `k` of `members`. With `k` = 2, both standbys have every acknowledged commit, so even the one that
//! is behind is safe to promote. With `k` = 1, only the most advanced one is.

use crate::fixtures::{N1, N2, N3, at, coordinator_view, pledged_at, report, round, rule, serving, standby};
use agent_core::cluster::{Command, Release, SyncMode};
use agent_core::ids::{DataId, Epoch, NodeId};
use agent_core::probe_results::Disk;
use agent_core::time::MonoTime;
use agent_core::view::{ArchiveReport, FenceReceipt, NodeReport, Server};
use agent_decide::cluster::{ClusterAction, decide};
use pg_formats::Lsn;

/// The LSN that an up-to-date standby has received.
const END: u64 = 1 << 30;

#[derive(Clone, Copy)]
struct Standby {
    /// The LSN up to which the standby has received WAL.
    received: u64,
    /// The bytes of WAL that are received but not replayed.
    unreplayed: u64,
    /// The number of WAL segments waiting to be archived. The volume has free space for 6,400.
    unarchived: u64,
}

const HEALTHY: Standby = Standby {
    received: END,
    unreplayed: 0,
    unarchived: 10,
};
const BEHIND: Standby = Standby {
    received: END - 1,
    ..HEALTHY
};
/// A standby whose archive backlog would fill its disk.
const ARCHIVE_BACKLOG: Standby = Standby {
    unarchived: 7_000,
    ..HEALTHY
};
const REPLAY_BACKLOG: Standby = Standby {
    unreplayed: 64 << 20,
    ..HEALTHY
};

fn report_of(node: NodeId, facts: Standby) -> NodeReport {
    let streaming = false;
    let mut pg = standby(at(2, facts.received), streaming);
    if let Server::Standby(server) = &mut pg.server {
        server.replay = Lsn(facts.received - facts.unreplayed);
    }
    pg.probes.disks = vec![Disk {
        wal: true,
        data: true,
        free_bytes: Some(100 << 30),
        total_bytes: 400 << 30,
        ..Disk::default()
    }];
    NodeReport {
        archive: Some(ArchiveReport {
            ready: facts.unarchived,
            ..ArchiveReport::default()
        }),
        ..report(node, pg)
    }
}

/// Returns the node that replaces n1, whose commits waited for `k` of the two standbys.
fn promoted(mode: SyncMode, k: u32, n2: Standby, n3: Standby) -> NodeId {
    let mut state = serving(SyncMode::Quorum);
    state.settings.sync_mode = mode;
    state.sync = vec![rule(1, N1, k, &[N2, N3])];
    let mut view = coordinator_view(N2, &state, vec![report_of(N2, n2), report_of(N3, n3)]);
    // n1 has confirmed that its server has stopped, and both standbys have pledged to epoch 2.
    view.memory.receipt = Some(FenceReceipt {
        epoch: Epoch(1),
        node: N1,
        incarnation: 1,
        clean_end: None,
        data: None,
    });
    view.memory.round = Some(round(
        2,
        &[(N2, pledged_at(2, n2.received)), (N3, pledged_at(2, n3.received))],
    ));
    let decision = decide(&view);
    match decision.actions.first() {
        Some(ClusterAction::Propose(Command::ChangeEpoch(change))) => change.to,
        _ => panic!("no grant: {decision:?}"),
    }
}

#[test]
fn an_archive_or_replay_backlog_loses_to_an_equally_safe_standby() {
    assert_eq!(promoted(SyncMode::Quorum, 1, HEALTHY, HEALTHY), N2);
    assert_eq!(promoted(SyncMode::Quorum, 2, HEALTHY, BEHIND), N2);
    for backlog in [ARCHIVE_BACKLOG, REPLAY_BACKLOG] {
        assert_eq!(promoted(SyncMode::Quorum, 1, backlog, HEALTHY), N3);
        assert_eq!(promoted(SyncMode::Quorum, 2, backlog, BEHIND), N3);
    }
}

#[test]
fn a_backlog_never_costs_a_commit_or_prevents_a_failover() {
    for backlog in [ARCHIVE_BACKLOG, REPLAY_BACKLOG] {
        assert_eq!(promoted(SyncMode::Quorum, 1, backlog, BEHIND), N2);
        assert_eq!(promoted(SyncMode::Async, 2, backlog, BEHIND), N2);
        assert_eq!(promoted(SyncMode::Quorum, 1, backlog, backlog), N2);
    }
}

#[test]
fn a_filling_disk_outweighs_a_replay_backlog() {
    for k in [1, 2] {
        assert_eq!(promoted(SyncMode::Quorum, k, ARCHIVE_BACKLOG, REPLAY_BACKLOG), N3);
    }
}

#[test]
fn a_standby_that_has_just_started_is_not_assumed_to_have_the_slots() {
    let mut state = serving(SyncMode::Quorum);
    state.sync = vec![rule(1, N1, 2, &[N2, N3])];
    // Builds the report of a standby that has the slots `names`, but has not yet compared them with the primary's.
    let with_slots = |node, names: &[&str]| {
        let mut report = report_of(node, HEALTHY);
        let pg = report.pg.as_mut().unwrap();
        pg.data = Some(DataId(u32::try_from(node.0).unwrap()));
        pg.slot_names = Some(names.iter().map(|name| (*name).to_owned()).collect());
        pg.missing_slots.unchecked = true;
        report
    };
    // Only n3 has the logical slot `cdc`. Returns the node chosen after `waited_ms`, given the nodes that have pledged.
    let chosen_node = |pledged: &[NodeId], waited_ms: u64| {
        let reports = vec![with_slots(N2, &["pgctl_n3_3"]), with_slots(N3, &["cdc"])];
        let mut view = coordinator_view(N2, &state, reports);
        let pledges: Vec<_> = pledged.iter().map(|node| (*node, pledged_at(2, END))).collect();
        let mut round = round(2, &pledges);
        // The old primary has replied too, without a WAL position.
        round.released.insert(N1, Release::at(None));
        round.started = MonoTime(view.now.0 - waited_ms);
        view.memory.round = Some(round);
        match decide(&view).actions.first() {
            Some(ClusterAction::Propose(Command::ChangeEpoch(change))) => Some(change.to),
            _ => None,
        }
    };
    assert_eq!(chosen_node(&[N2, N3], 1_000), Some(N3));
    // The failover waits for n3 at first, and eventually proceeds without it.
    assert_eq!(chosen_node(&[N2], 1_000), None);
    assert_eq!(chosen_node(&[N2], 5_000), Some(N2));
}
