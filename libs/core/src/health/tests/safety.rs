//! Tests of the prediction of which failures a cluster survives.

use super::fixture::*;
use crate::cluster::{ClusterState, Pause, SyncMode};
use crate::health::{Safety, assess};
use crate::ids::NodeId;
use crate::time::WallTime;
use crate::view::Server;
use std::collections::{BTreeMap, BTreeSet};

/// Assesses a cluster of three data nodes in which n1 is the primary and the nodes in `responding` have reported.
fn assessed(responding: &[NodeId], change: impl FnOnce(&mut ClusterState)) -> Safety {
    let mut state = state();
    state.members.remove(&W4);
    // All three nodes are voters. Each commit waits for one (`k`) of n2 and n3.
    state.voters.install(1, &[BTreeSet::from([N1, N2, N3])], false);
    state.sync[0].members.insert(N3);
    change(&mut state);
    let server = |node| match node {
        N1 => Server::Primary(primary_view()),
        _ => Server::Standby(standby_view()),
    };
    let reports: BTreeMap<_, _> = responding
        .iter()
        .map(|node| (*node, report(*node, server(*node))))
        .collect();
    assess(&state, |node| reports.get(&node))
}

/// Returns the losses that the cluster would not survive, each with its consequence.
fn fatal(safety: &Safety) -> Vec<(&str, &str)> {
    let losses = safety.losses.iter().filter(|loss| !loss.survived);
    losses
        .map(|loss| (loss.lost.as_str(), loss.consequence))
        .collect()
}

#[test]
fn a_healthy_cluster_survives_any_one_node() {
    let safety = assessed(&[N1, N2, N3], |_| {});
    assert!(safety.available && safety.warnings.is_empty(), "{safety:?}");
    assert_eq!((safety.losses.len(), fatal(&safety)), (3, vec![]));
}

#[test]
fn no_further_loss_is_survivable_with_a_silent_node() {
    let safety = assessed(&[N1, N2], |_| {});
    assert_eq!(
        fatal(&safety),
        [("n1", "no majority remains"), ("n2", "no majority remains")]
    );
    assert_eq!(safety.warnings[0], "n3 is not responding");
}

#[test]
fn a_silent_primary_is_never_reported_as_safe() {
    let safety = assessed(&[N2, N3], |_| {});
    assert!(!safety.available && safety.losses.is_empty(), "{safety:?}");
}

#[test]
fn losing_primary_is_fatal_if_failover_is_blocked() {
    let paused = assessed(&[N1, N2, N3], |state| {
        state.pause = Some(Pause {
            reason: "secret".to_owned(),
            since: WallTime(0),
            until: None,
        });
    });
    assert_eq!(fatal(&paused), [("n1", "automatic failover is paused")]);
    // The result is shown without authentication, so it must not reveal the reason for the pause.
    assert!(!format!("{paused:?}").contains("secret"));
    let ineligible = assessed(&[N1, N2, N3], |state| {
        state
            .members
            .values_mut()
            .for_each(|member| member.nofailover = true);
    });
    assert_eq!(fatal(&ineligible), [("n1", "no standby can be promoted")]);
    // Commits wait for no standby.
    let degraded = assessed(&[N1, N2, N3], |state| state.sync[0].k = 0);
    assert_eq!(
        fatal(&degraded),
        [("n1", "no remaining standby is known to have every commit")]
    );
}

#[test]
fn strict_mode_needs_its_standbys_after_the_failure() {
    let safety = assessed(&[N1, N2, N3], |state| {
        state.settings.sync_mode = SyncMode::Strict;
        state.settings.sync_standbys = 2;
        state.sync[0].k = 2;
    });
    assert_eq!(fatal(&safety).len(), 3, "{safety:?}");
}

#[test]
fn losing_majority_site_is_fatal_without_warning() {
    let safety = assessed(&[N1, N2, N3], |state| {
        for (node, member) in &mut state.members {
            member
                .tags
                .insert("site".to_owned(), if *node == N3 { "b" } else { "a" }.to_owned());
        }
    });
    assert_eq!(fatal(&safety), [("site a", "no majority remains")]);
    assert!(safety.warnings.is_empty(), "{safety:?}");
}
