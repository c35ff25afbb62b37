//! Puts the predictions of an assessment into words for `pgctl config check`, under current or proposed settings.

use super::{Answer, Evidence, Outcome, assess, survival};
use agent_core::cluster::{Settings, SyncMode};
use agent_core::ids::NodeId;
use std::collections::BTreeSet;
use units::Size;

/// The largest number of simultaneous losses that is tried, because every combination of nodes is evaluated.
const MAX_SIMULTANEOUS_LOSSES: usize = 4;

/// Describes which failures the cluster would survive without an operator if it had `settings` now.
#[must_use]
pub fn describe_fault_tolerance(evidence: &Evidence<'_>, settings: &Settings) -> String {
    let state = evidence.state.with_settings(settings);
    let evidence = Evidence {
        state: &state,
        me: evidence.me,
        reports: evidence.reports.clone(),
    };
    let assessment = assess(&evidence);
    let warnings = assessment.warnings().join("; ");
    if assessment.available != Answer::Yes || !evidence.reaches_majority() {
        return format!("Fault tolerance cannot be assessed now: {warnings}.");
    }
    let doubts = survival::problems(&survival::node_losses(&evidence));
    if !doubts.is_empty() {
        let doubts: Vec<String> = doubts
            .iter()
            .map(|doubt| format!("{}: {}", doubt.summary, doubt.cause))
            .collect();
        let advice = match state.members.len() {
            ..3 => "A majority survives a loss only with three agents. Add a node or a witness.",
            _ => "Run \"pgctl status\" for details.",
        };
        return format!("At present, {}. {advice}", doubts.join("; "));
    }
    match warnings.is_empty() {
        true => describe_survival(&evidence),
        false => format!("{} However, {warnings}.", describe_survival(&evidence)),
    }
}

/// Describes a cluster that survives the loss of any one node.
fn describe_survival(evidence: &Evidence<'_>) -> String {
    let state = evidence.state;
    let Some(primary) = state.holder.filter(|_| !state.is_standby_cluster()) else {
        return "The standby cluster keeps replicating after the loss of any one node.".to_owned();
    };
    let primary = state.name_of(primary);
    if state.settings.sync_mode == SyncMode::Async {
        return format!(
            "If {primary} fails, a standby that is at most {} behind is promoted. Commits that it has not \
             received are lost.",
            Size(state.settings.max_lag_bytes)
        );
    }
    let nodes = Vec::from_iter(evidence.responding());
    let tolerated = (2..=MAX_SIMULTANEOUS_LOSSES.min(nodes.len()))
        .take_while(|count| survives_any(evidence, &BTreeSet::new(), &nodes, *count))
        .last();
    let loss = tolerated.map_or_else(
        || "loss of any one node".to_owned(),
        |count| format!("simultaneous loss of any {count} nodes"),
    );
    format!(
        "The cluster survives the {loss}, {primary} included: another takes over, and no acknowledged \
         commit is lost."
    )
}

/// Returns whether the cluster survives the loss of `lost` together with any `count` of `others`.
fn survives_any(evidence: &Evidence<'_>, lost: &BTreeSet<NodeId>, others: &[NodeId], count: usize) -> bool {
    if count == 0 {
        return survival::after_losing(evidence, lost).outcome == Outcome::Survives;
    }
    others.iter().enumerate().all(|(index, node)| {
        let lost = lost | &BTreeSet::from([*node]);
        survives_any(evidence, &lost, &others[index + 1..], count - 1)
    })
}
