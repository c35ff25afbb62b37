//! Tests the choice of a copy source for a node without data: a backup, else a standby, else the primary.
//!
//! In every test n2 is the node without data, n1 is the primary, and n3 is a standby. n1 is in epoch 1 (the first
//! period with one primary), on timeline 2, which forked from timeline 1 at LSN 100. `at(timeline, lsn)` is a WAL
//! position.
//!
//! `view.backup` is `None` until the repository has been searched, and `Some(None)` if it has no backup.

use crate::fixtures::{N1, N2, N3, NOW, at, node_view, observed, primary, report, rule, serving, standby};
use agent_core::cluster::{ClusterState, SyncMode};
use agent_core::ids::DataId;
use agent_core::restorable_backup::RestorableBackup;
use agent_core::view::{NodeReport, Server, Upstream};
use agent_decide::node::{CopySource, NodeAction, NodeView, decide};
use pg_formats::{ControlState, Lsn, TimelineId};
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// Returns a cluster whose commits wait only for n3.
fn without_n2_in_the_rule() -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    state.sync = vec![rule(1, N1, 1, &[N3])];
    state
}

/// Returns a suitable backup of 40 MiB, taken on the primary's timeline.
fn backup() -> RestorableBackup {
    RestorableBackup {
        id: "b1".to_owned(),
        timeline: TimelineId(2),
        start: Lsn(150),
        stop: Lsn(200),
        bytes: 40 * MIB,
        tablespaces: Vec::new(),
        checksums: Some(true),
    }
}

/// Returns the report of n3, which streams from n1 with the application name of `epoch`.
fn streaming_standby_report(epoch: u64) -> NodeReport {
    let mut pg = standby(at(2, 300), true);
    if let Server::Standby(view) = &mut pg.server {
        view.upstream = Some(Upstream {
            host: "n1".to_owned(),
            port: 5432,
            application_name: format!("n3_e{epoch}"),
            certified: false,
            outside: false,
        });
    }
    report(N3, pg)
}

/// Returns the view of n2, which has no data. n1 is the primary and has written up to `end`, and n3 streams from it.
fn view_without_data(state: &ClusterState, end: u64) -> NodeView<'_> {
    let mut view = node_view(N2, state, observed(Server::NoData, ControlState::ShutDown, 1));
    // The lease holder is the primary. The arguments are its position, its fork LSN, its epoch and its standbys.
    view.holder = Some(report(N1, primary(at(2, end), 100, 1, &[(N3, end)])).into());
    view.peers = vec![
        report(N1, primary(at(2, end), 100, 1, &[(N3, end)])).into(),
        streaming_standby_report(1).into(),
    ];
    view.backup = Some(Some(backup()));
    view
}

/// Returns the chosen backup or host, or the ID of the rule that waits instead.
#[track_caller]
fn chosen_source(view: &NodeView<'_>) -> String {
    let decision = decide(view);
    match decision.actions.as_slice() {
        [NodeAction::Restore { backup, .. }] => format!("backup {backup}"),
        [NodeAction::Copy { from, .. }] => from.host.clone(),
        [] => decision.rule,
        other => panic!("{other:?}"),
    }
}

#[test]
fn prefers_restoring_a_backup() {
    let state = without_n2_in_the_rule();
    assert_eq!(chosen_source(&view_without_data(&state, 300)), "backup b1");
}

#[test]
fn copies_only_the_primary_while_a_rule_counts_this_node_by_name() {
    let mut state = without_n2_in_the_rule();
    for earlier in [rule(1, N2, 1, &[N3]), rule(1, N1, 1, &[N2, N3])] {
        state.sync.insert(0, earlier.clone());
        assert_eq!(chosen_source(&view_without_data(&state, 300)), "n1");
        state.sync[0] = earlier.with_data_ids(|_| Some(DataId(7)));
        assert_eq!(chosen_source(&view_without_data(&state, 300)), "backup b1");
    }
}

#[test]
fn waits_for_backup_lookup_before_copying() {
    let state = without_n2_in_the_rule();
    let mut view = view_without_data(&state, 300);
    view.backup = None;
    assert_eq!(chosen_source(&view), "look-for-a-backup");
}

#[test]
fn copies_standby_without_suitable_backup() {
    let state = without_n2_in_the_rule();
    let mut view = view_without_data(&state, 300);
    view.backup = Some(None);
    assert_eq!(chosen_source(&view), "n3", "there is no backup");
    view.backup = Some(Some(RestorableBackup {
        timeline: TimelineId(1),
        stop: Lsn(101),
        ..backup()
    }));
    assert_eq!(
        chosen_source(&view),
        "n3",
        "the backup ends after the timeline fork"
    );
    view.backup = Some(Some(RestorableBackup {
        timeline: TimelineId(1),
        start: Lsn(50),
        stop: Lsn(100),
        ..backup()
    }));
    assert_eq!(
        chosen_source(&view),
        "backup b1",
        "the backup ends before the timeline fork"
    );
    // The primary is about 300 MiB of WAL ahead of the backup, so the backup's size decides.
    let far = view_without_data(&state, 300 * MIB);
    assert_eq!(
        chosen_source(&far),
        "n3",
        "the WAL to replay is larger than a copy"
    );
    let mut far = view_without_data(&state, 300 * MIB);
    far.backup = Some(Some(RestorableBackup {
        bytes: 400 * MIB,
        ..backup()
    }));
    assert_eq!(
        chosen_source(&far),
        "backup b1",
        "a copy is larger than the WAL to replay"
    );
    // A backup is not tried again after a restore has failed.
    let mut failed = view_without_data(&state, 300);
    failed.memory.failed_copy_sources.insert(CopySource::Repository);
    assert_eq!(chosen_source(&failed), "n3");
}

#[test]
fn copies_primary_without_suitable_standby() {
    let mut state = without_n2_in_the_rule();
    let mut view = view_without_data(&state, 300);
    view.backup = Some(None);
    view.memory.failed_copy_sources.insert(CopySource::Standby);
    assert_eq!(chosen_source(&view), "n1", "the copy of a standby failed");
    let decision = decide(&view);
    assert!(
        decision
            .reasons
            .iter()
            .any(|reason| reason.found.contains("copy from a standby failed")),
        "{decision:?}"
    );
    let source_with_peers = |peers: Vec<NodeReport>| {
        let mut view = view_without_data(&state, 300);
        view.backup = Some(None);
        view.peers = peers.into_iter().map(Into::into).collect();
        chosen_source(&view)
    };
    assert_eq!(source_with_peers(Vec::new()), "n1");
    assert_eq!(
        source_with_peers(vec![streaming_standby_report(0)]),
        "n1",
        "n3 streams with the application name of an older epoch"
    );
    assert_eq!(
        source_with_peers(vec![report(N3, standby(at(2, 300), false))]),
        "n1",
        "n3 is not streaming"
    );
    // A standby that keeps crashing is not copied.
    let mut unhealthy = streaming_standby_report(1);
    unhealthy.pg.as_mut().expect("has a server").probes.crashes = 5;
    assert_eq!(source_with_peers(vec![unhealthy]), "n1");
    state.maintenance.insert(N3);
    let mut view = view_without_data(&state, 300);
    view.backup = Some(None);
    assert_eq!(chosen_source(&view), "n1", "n3 is in maintenance");
}

#[test]
fn failed_copy_backs_off() {
    let state = without_n2_in_the_rule();
    let mut view = view_without_data(&state, 300);
    // After one failure, the node waits under the rule `copy-failed`, and tries again within two seconds.
    view.memory.job_failed_at = Some(NOW);
    view.memory.jobs_failed = 1;
    assert_eq!(chosen_source(&view), "copy-failed");
    view.now = NOW.plus(Duration::from_secs(2));
    assert_ne!(chosen_source(&view), "copy-failed");
    // Each attempt loads the source, and the cause may need an operator.
    // The delay doubles with each failure.
    view.memory.jobs_failed = 4;
    assert_eq!(chosen_source(&view), "copy-failed");
    view.now = NOW.plus(Duration::from_secs(16));
    assert_ne!(chosen_source(&view), "copy-failed");
}
