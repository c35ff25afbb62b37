//! Tests decisions against corrupted status reports, which could come from another version, a broken agent or another
//! program.
//!
//! A grant (`ChangeEpoch`) is the command that names a new primary. It must pass the safety checks of the promotion
//! gate. In the fixtures, n1 is the primary (the `holder`), and `at` and `pledged_at` take a timeline and an LSN.

use crate::fixtures::{
    N1, N2, N3, at, coordinator_view, healthy_holder, node_view, pledged_at, primary, report, round, serving,
    standby,
};
use agent_core::cluster::{Command, SyncMode, promotion_gate};
use agent_core::view::NodeReport;
use agent_decide::cluster::ClusterAction;
use proptest::prelude::*;

/// Generates corrupted reports of a healthy cluster, keeping those that still deserialize.
fn mangled() -> impl Strategy<Value = Vec<NodeReport>> {
    let texts: Vec<_> = [
        healthy_holder(N1, 1, primary(at(2, 300), 100, 1, &[(N2, 300), (N3, 300)])),
        report(N2, standby(at(2, 300), true)),
        report(N3, standby(at(2, 300), false)),
    ]
    .iter()
    .map(|report| mangled::text(&serde_json::to_string(report).expect("serialize the report")))
    .collect();
    texts.prop_map(|texts| {
        texts
            .iter()
            .filter_map(|text| serde_json::from_str(text).ok())
            .collect()
    })
}

proptest! {
    /// A grant (the command that names a new primary) also requires a reply from each of several voters, which reports
    /// cannot replace.
    #[test]
    fn reports_alone_never_cause_a_grant(reports in mangled(), me in 0..2_usize) {
        let state = serving(SyncMode::Quorum);
        let view = coordinator_view([N2, N3][me], &state, reports);
        let decision = agent_decide::cluster::decide(&view);
        for action in &decision.actions {
            prop_assert!(
                !matches!(action, ClusterAction::Propose(Command::ChangeEpoch(_))),
                "{:?}", decision
            );
        }
    }

    #[test]
    fn grants_pass_the_promotion_gate_despite_corrupt_reports(
        reports in mangled(),
        lsns in (0..400_u64, 0..400_u64),
    ) {
        let mut state = serving(SyncMode::Quorum);
        let mut view = coordinator_view(N2, &state, reports);
        // Both standbys have agreed to a failover and reported their WAL positions.
        view.memory.round = Some(round(2, &[(N2, pledged_at(2, lsns.0)), (N3, pledged_at(2, lsns.1))]));
        let decision = agent_decide::cluster::decide(&view);
        let granted = decision.actions.into_iter().find_map(|action| match action {
            ClusterAction::Propose(Command::ChangeEpoch(change)) => Some(change),
            _ => None,
        });
        if let Some(change) = granted {
            prop_assert!(promotion_gate::all_passed(&promotion_gate::check(&state, &change)), "{:?}", change);
            prop_assert!(state.apply(&Command::ChangeEpoch(change)).is_ok());
        }
    }

    #[test]
    fn node_decides_despite_corrupt_reports(reports in mangled(), holder in any::<bool>()) {
        let state = serving(SyncMode::Quorum);
        let (me, own) = if holder {
            (N1, primary(at(2, 300), 100, 1, &[(N2, 300)]))
        } else {
            (N2, standby(at(2, 300), true))
        };
        let mut view = node_view(me, &state, own);
        view.holder = reports.iter().find(|report| report.node == N1).cloned().map(Into::into);
        view.peers = reports.into_iter().map(Into::into).collect();
        let decision = agent_decide::node::decide(&view);
        prop_assert!(!decision.rule.is_empty());
    }
}
