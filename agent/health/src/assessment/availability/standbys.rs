//! Decides whether enough synchronous standbys can confirm the primary's commits, and says how to get another one.
//!
//! The *synchronous rule* makes each commit wait for `k` of its `members`. `state.holder` is the primary. An operator
//! can exclude a node by *fencing* it, by maintenance mode, or with the tag `nosync`.

use super::{Available, outage, unknown};
use crate::assessment::{Answer, Evidence, Problem};
use agent_core::cluster::SyncMode;
use agent_core::ids::NodeId;
use agent_core::view::PrimaryView;

/// Checks that as many synchronous standbys are streaming as each commit waits for.
pub(super) fn commits_are_confirmed(evidence: &Evidence<'_>, primary: Option<&PrimaryView>) -> Available {
    let state = evidence.state;
    let Some(rule) = state.sync_rule() else {
        return Err(unknown("the primary has no synchronous rule"));
    };
    let members = rule.members.iter();
    let answers: Vec<Answer> = members
        .map(|node| confirms_commits(evidence, primary, *node))
        .collect();
    let count = |answer: Answer| answers.iter().filter(|it| **it == answer).count();
    let needed = rule.k as usize;
    if count(Answer::Yes) >= needed {
        Ok(())
    } else if count(Answer::Yes) + count(Answer::Unknown) >= needed {
        Err(unknown(
            "too few synchronous standbys are known to confirm commits",
        ))
    } else {
        Err(with_missing_standbys(
            evidence,
            outage("commits are waiting for a synchronous standby"),
        ))
    }
}

/// Returns whether `standby` can confirm commits. Without `primary`, the primary's status, only the standby's own
/// report counts.
fn confirms_commits(evidence: &Evidence<'_>, primary: Option<&PrimaryView>, standby: NodeId) -> Answer {
    let streams = evidence.streams(standby);
    let Some(primary) = primary else {
        return streams;
    };
    let state = evidence.state;
    // A connection outlives a standby that has lost power, so it counts only if no WAL awaits its confirmation.
    let mut caught_up = primary.standbys.clone();
    caught_up.retain(|connection| connection.flush >= primary.position.lsn);
    if state.members_streaming(&caught_up).contains(&standby) {
        return Answer::Yes;
    }
    let is_connected = state.members_streaming(&primary.standbys).contains(&standby);
    match streams {
        Answer::No if is_connected => Answer::Unknown,
        answer => answer,
    }
}

/// Names the standbys for which a primary in strict mode waits without a time limit, if there are any.
pub(super) fn with_missing_standbys(evidence: &Evidence<'_>, problem: Problem) -> Problem {
    let state = evidence.state;
    let Some(rule) = state
        .sync_rule()
        .filter(|_| state.settings.sync_mode == SyncMode::Strict)
    else {
        return problem;
    };
    let missing = Vec::from_iter(
        rule.members
            .iter()
            .copied()
            .filter(|node| evidence.streams(*node) == Answer::No),
    );
    if rule.members.len() - missing.len() >= rule.k as usize {
        return problem;
    }
    let cause = match evidence.names(missing) {
        names if names.is_empty() => "no other node may be synchronous".to_owned(),
        names => format!("not streaming: {names}"),
    };
    let (needed, action) = (rule.k, standby_remedy(evidence));
    problem
        .with_cause(format!(
            "\"sync_mode\" is strict, and each commit needs {needed} of the standbys; {cause}"
        ))
        .with_remedy(format!(
            "{action} To commit with fewer copies meanwhile, run \"pgctl config set sync_mode=quorum\"."
        ))
}

/// Says how to get another synchronous standby.
pub(in crate::assessment) fn standby_remedy(evidence: &Evidence<'_>) -> String {
    let state = evidence.state;
    let standbys = state
        .data_members()
        .filter(|(node, _)| state.holder != Some(*node));
    let remedies = standbys.filter_map(|(node, member)| remedy_for(evidence, node, &member.name));
    match remedies.min() {
        Some((_, remedy)) => remedy,
        None => "Add a standby.".to_owned(),
    }
}

/// Why a standby does not confirm commits. The remedy of an earlier variant is preferred.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    NotStreaming,
    Fenced,
    Maintenance,
    NosyncTag,
    CatchingUp,
}

/// Returns `None` for a standby that is delayed on purpose, or that is already synchronous.
fn remedy_for(evidence: &Evidence<'_>, node: NodeId, name: &str) -> Option<(Obstacle, String)> {
    let state = evidence.state;
    if state.fenced.contains_key(&node) {
        return Some((Obstacle::Fenced, format!("Run \"pgctl unfence {name}\".")));
    }
    if evidence.streams(node) == Answer::No {
        return Some((Obstacle::NotStreaming, format!("Bring back {name}.")));
    }
    if state.maintenance.contains(&node) {
        let remedy = format!("Run \"pgctl member maintenance {name} off\".");
        return Some((Obstacle::Maintenance, remedy));
    }
    if state.delay_ms(node) > 0 {
        return None;
    }
    if !state.may_be_synchronous(node) {
        let remedy = format!("Run \"pgctl member tag {name} nosync=false\".");
        return Some((Obstacle::NosyncTag, remedy));
    }
    if state.sync_rule().is_some_and(|rule| rule.members.contains(&node)) {
        return None;
    }
    Some((Obstacle::CatchingUp, format!("Wait until {name} has caught up.")))
}
