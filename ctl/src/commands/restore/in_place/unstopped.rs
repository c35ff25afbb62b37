//! Finds the nodes that may still serve the rows from before an in-place restore, which does not wait for an
//! unreachable or hung node.

use crate::member_fields::MemberFields;
use agent_core::cluster::MemberKind;
use agent_core::view::MemberState;
use proto::archive::RestoreClusterReply;
use proto::control::Member;
use serde::Serialize;

/// A data node whose server is not known to have stopped.
#[derive(Debug, Serialize)]
pub(super) struct UnstoppedNode {
    name: String,
    /// The member's state, as in `pgctl list`.
    state: String,
}

/// Returns the data nodes, other than the restoring one, that have no current report of a stopped server.
pub(super) fn find(status: &RestoreClusterReply, members: &[Member]) -> Vec<UnstoppedNode> {
    if status.phase.is_empty() {
        return Vec::new();
    }
    members
        .iter()
        .filter(|member| member.name != status.node && member.kind() != Some(MemberKind::Witness))
        .filter(|member| !has_stopped(member))
        .map(|member| UnstoppedNode {
            name: member.name.clone(),
            state: member.state.clone(),
        })
        .collect()
}

fn has_stopped(member: &Member) -> bool {
    matches!(
        member.state(),
        Some(MemberState::Down | MemberState::NoData | MemberState::Unusable | MemberState::Busy)
    )
}

/// Returns the members without their states, for when those are outdated and could not be read again.
pub(super) fn with_unknown_states(members: &[Member]) -> Vec<Member> {
    let unknown = |member: &Member| Member {
        state: MemberState::Unknown.name().to_owned(),
        ..member.clone()
    };
    members.iter().map(unknown).collect()
}

/// Returns a warning for each node, followed by one hint.
pub(super) fn describe(nodes: &[UnstoppedNode]) -> Vec<String> {
    let warning = |UnstoppedNode { name, state }: &UnstoppedNode| {
        format!("warning   the server of node \"{name}\" is not known to have stopped (state: {state})")
    };
    let mut lines: Vec<String> = nodes.iter().map(warning).collect();
    if !lines.is_empty() {
        let hint =
            "Such a server can still serve the rows from before the restore. Keep clients away from it.";
        lines.push(format!("          {hint}"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, kind: &str, state: &str) -> Member {
        Member {
            name: name.to_owned(),
            kind: kind.to_owned(),
            state: state.to_owned(),
            ..Member::default()
        }
    }

    /// Returns a restoring node, a standby in `state`, and a witness.
    fn members(state: &str) -> [Member; 3] {
        [
            member("n1", "data", "running"),
            member("n2", "data", state),
            member("w", "witness", "running"),
        ]
    }

    fn inspecting() -> RestoreClusterReply {
        RestoreClusterReply {
            phase: "inspecting".to_owned(),
            node: "n1".to_owned(),
            ..RestoreClusterReply::default()
        }
    }

    #[test]
    fn names_a_node_that_is_unreachable_or_still_running() {
        let up = ["running", "streaming", "catching-up", "starting", "unresponsive"];
        for state in up.into_iter().chain(["silent", "unknown", "added-later"]) {
            let lines = describe(&find(&inspecting(), &members(state)));
            assert_eq!(lines.len(), 2, "{lines:?}");
            assert!(
                lines[0].contains("\"n2\"") && lines[0].contains(state),
                "{lines:?}"
            );
        }
    }

    #[test]
    fn names_no_node_if_the_servers_have_stopped_or_no_restore_runs() {
        for state in ["down", "no-data", "unusable", "busy"] {
            assert!(
                describe(&find(&inspecting(), &members(state))).is_empty(),
                "{state}"
            );
        }
        assert!(find(&RestoreClusterReply::default(), &members("streaming")).is_empty());
    }

    #[test]
    fn an_outdated_state_does_not_count_as_stopped() {
        let found = find(&inspecting(), &with_unknown_states(&members("down")));
        assert_eq!(
            serde_json::to_value(found).unwrap(),
            serde_json::json!([{"name": "n2", "state": "unknown"}])
        );
    }
}
