//! Validates requests before any change is made, so that errors are immediate and include a hint.
//!
//! `state.holder` is the primary: the node that holds the lease, a time-limited permission that a majority of the
//! voting agents renews. The synchronous set consists of the standbys that can confirm a commit.

use super::errors;
use agent_core::cluster::{
    Applied, Candidates, CheckedTarget, ClusterState, FailoverRisk, MemberKind, SwitchoverPhase,
    SwitchoverPolicy, SyncRule, TARGET_MAX_AGE,
};
use agent_core::ids::{NodeId, RequestId};
use agent_ports::host_port::HostPort;
use agent_ports::suggest::closest_match;
use agent_ports::{Consensus, Overview};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;
use units::{HumanDuration, Size};

/// How long to wait for a switchover target that is not ready. Longer than the interval at which a standby checks its
/// copies of logical slots.
const TARGET_GRACE: Duration = Duration::from_secs(6);
const TARGET_POLL: Duration = Duration::from_millis(50);

/// Looks up the member called `name`.
pub(super) fn member(state: &ClusterState, name: &str) -> Result<NodeId, Status> {
    if let Some((node, _)) = state.member_named(name) {
        return Ok(node);
    }
    let suggestion = closest_match(name, state.members.values().map(|member| member.name.as_str()));
    let hint = suggestion
        .map(|suggestion| format!("Did you mean \"{suggestion}\"? "))
        .unwrap_or_default();
    let message = format!("node {name:?} is not a member of cluster \"{}\"", state.name);
    Err(errors::conflict(
        "not-a-member",
        message,
        &format!("{hint}List the nodes with \"pgctl list\"."),
    ))
}

/// Returns the named switchover target, or the best one if `to` is empty.
///
/// Agents restart standbys automatically, and take seconds to copy a new logical slot. A caller cannot foresee that,
/// so a target that is not ready gets [`TARGET_GRACE`], unless the primary changes meanwhile.
pub(super) async fn switchover_target(
    consensus: &dyn Consensus,
    overview: &dyn Overview,
    to: &str,
    lose_slots: bool,
) -> Result<CheckedTarget, Status> {
    let policy = if lose_slots {
        SwitchoverPolicy::LosingSlots
    } else {
        SwitchoverPolicy::Planned
    };
    let mut state = consensus.state();
    if state.holder.is_none() {
        let hint = match state.following {
            Some(_) => "This is a standby cluster. To give it a primary, run \"pgctl site promote\".",
            None => "Run \"pgctl explain\" to see why.",
        };
        return Err(errors::conflict(
            "no-primary",
            "cannot switch over: the cluster has no primary",
            hint,
        ));
    }
    let named = (!to.is_empty()).then(|| member(&state, to)).transpose()?;
    let (epoch, started) = (state.epoch, Instant::now());
    loop {
        let checked = Candidates::for_switchover(&state, &overview.view(), |node| overview.report_age(node))
            .switchover_target(named, policy);
        let rejection = match checked {
            Ok(node) => return Ok(node),
            Err(rejection) => rejection,
        };
        if rejection.may_be_transient() && started.elapsed() < TARGET_GRACE {
            tokio::time::sleep(TARGET_POLL).await;
            state = consensus.state();
            if state.epoch == epoch {
                continue;
            }
        }
        return Err(errors::from_ineligible_target(&rejection));
    }
}

/// Rejects a manual failover to `node` that loses logical slots without need.
pub(super) fn check_failover_keeps_slots(
    state: &ClusterState,
    overview: &dyn Overview,
    node: NodeId,
) -> Result<(), Status> {
    Candidates::for_switchover(state, &overview.view(), |node| overview.report_age(node))
        .check_failover_keeps_slots(node)
        .map_err(|rejection| errors::from_ineligible_target(&rejection))
}

/// Returns the recorded result of a repeated request, or `None` if the request is new.
///
/// # Errors
///
/// Returns the original error if the request was rejected.
pub(super) fn previous_result(state: &ClusterState, request: &RequestId) -> Result<Option<Applied>, Status> {
    match state.requests.iter().find(|(id, _)| id == request) {
        None => Ok(None),
        Some((_, Ok(applied))) => Ok(Some(applied.clone())),
        Some((_, Err(rejected))) => Err(errors::from_propose_error(rejected.clone().into())),
    }
}

/// Validates the name and address of a new member. Returns the normalized address.
pub(super) fn validate_new_member(state: &ClusterState, name: &str, peer: &str) -> Result<String, Status> {
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '_' | '-');
    if !(1..=40).contains(&name.len()) || !name.chars().all(allowed) {
        let message = format!(
            "invalid node name {name:?}: must be 1 to 40 lowercase letters, digits, underscores or hyphens"
        );
        return Err(errors::invalid(
            "bad-name",
            message,
            "Use the value of \"node.name\" in the node's node.toml.",
        ));
    }
    let Some(peer) = HostPort::parse(peer) else {
        let message = format!("invalid agent address {peer:?}");
        return Err(errors::invalid(
            "bad-peer",
            message,
            "Specify the agent's gRPC address as host:port, such as 10.0.0.4:7432.",
        ));
    };
    let peer = peer.to_string();
    match state
        .members
        .values()
        .find(|member| member.peer == peer && member.name != name)
    {
        Some(other) => {
            let message = format!("node \"{}\" already uses address {peer}", other.name);
            Err(errors::conflict(
                "peer-taken",
                message,
                "Specify the address of the new node.",
            ))
        }
        None => Ok(peer),
    }
}

/// Returns the ID of member `name` if it can be removed. The Raft leader checks separately that enough voters remain.
pub(super) fn check_removable(
    state: &ClusterState,
    name: &str,
    overview: &dyn Overview,
) -> Result<NodeId, Status> {
    let node = member(state, name)?;
    let responds = is_reporting(overview, node);
    if state.holder == Some(node) {
        let message = format!("cannot remove node \"{name}\": it is the primary");
        return Err(errors::conflict(
            "holder-stays",
            message,
            "Run \"pgctl switchover\" first.",
        ));
    }
    if responds && state.strict_mode_needs(node) {
        return Err(errors::conflict(
            "standby-needed",
            format!(
                "cannot remove node \"{name}\": in strict mode, commits would block for lack of standbys"
            ),
            "Add another standby first, or change \"sync_mode\" or \"sync_standbys\" with \"pgctl config set\".",
        ));
    }
    // Removing a voter changes the voters, which can complete only while a primary holds the lease.
    if responds && state.voters.votes(node) && state.holder.is_some() && !lease_is_held(state, overview) {
        return Err(errors::conflict(
            "no-primary",
            format!("cannot remove node \"{name}\": its vote is needed until a primary holds the lease"),
            "Run \"pgctl explain\", and retry when the cluster has a primary.",
        ));
    }
    // A responding node must leave the synchronous set first. A permanently lost node may be removed while commits wait
    // for it, provided that the rule identifies its members' data directories.
    let must_leave = |rule: &SyncRule| rule.members.contains(&node) && (responds || !rule.has_data_ids());
    if state.sync.iter().any(must_leave) {
        let message = format!("cannot remove node \"{name}\": it is in the synchronous set");
        let hint = if state.maintenance.contains(&node) {
            "The node is in maintenance, but the primary has not changed the set yet. Run \"pgctl explain\"."
                .to_owned()
        } else {
            format!("Run \"pgctl member maintenance {name} on\" first.")
        };
        return Err(errors::conflict("in-synchronous-set", message, &hint));
    }
    Ok(node)
}

fn is_reporting(overview: &dyn Overview, node: NodeId) -> bool {
    overview.report_age(node).is_some_and(|age| age <= TARGET_MAX_AGE)
}

/// Whether the primary has recently reported a valid lease. Only then can a change of voters complete.
pub(super) fn lease_is_held(state: &ClusterState, overview: &dyn Overview) -> bool {
    let holder = state.holder.filter(|holder| is_reporting(overview, *holder));
    // In the primary's report, `holder` is the state of its lease, and `left` is the remaining time.
    let lease = holder.and_then(|holder| overview.view().reports.get(&holder)?.1.holder);
    lease.is_some_and(|lease| lease.epoch == state.epoch && !lease.left.is_zero())
}

/// Rejects a manual failover if the target is ineligible, or if it risks data loss that was not accepted.
pub(super) fn check_failover_allowed(
    state: &ClusterState,
    risk: &FailoverRisk,
    accept_data_loss: bool,
) -> Result<(), Status> {
    let to = state.name_of(risk.target);
    // `target_ready` means that the target responds and runs a standby. `acknowledged_is_safe` means that no
    // acknowledged commit would be lost. The lease holder is a valid target only if it is still a standby, may lack
    // commits, and that loss is accepted.
    let is_standby_that_may_lack_commits = risk.target_ready && !risk.acknowledged_is_safe;
    if state.holder == Some(risk.target) && !(is_standby_that_may_lack_commits && accept_data_loss) {
        let message = format!("node \"{to}\" is already the lease holder");
        return Err(errors::conflict(
            "already-primary",
            message,
            "If the node does not accept writes, run \"pgctl explain\".",
        ));
    }
    if state
        .members
        .get(&risk.target)
        .is_some_and(|member| member.kind == MemberKind::Witness)
    {
        let message = format!("node \"{to}\" is a witness and has no data");
        return Err(errors::conflict("witness", message, "Choose a data node."));
    }
    if !risk.target_ready {
        let message = format!("node \"{to}\" does not respond, or its server is not a running standby");
        return Err(errors::conflict(
            "target-is-gone",
            message,
            "Start the node, or choose another one from \"pgctl list\".",
        ));
    }
    if risk.acknowledged_is_safe || accept_data_loss {
        return Ok(());
    }
    let bytes = risk
        .bytes
        .map_or_else(|| "an unknown amount".to_owned(), |bytes| Size(bytes).to_string());
    let span = risk.loss_window.map_or_else(
        || "an unknown period".to_owned(),
        |span| HumanDuration(span).to_string(),
    );
    Err(errors::conflict(
        "data-loss-not-accepted",
        format!("node \"{to}\" may lack acknowledged commits: {bytes} of WAL, written over {span}"),
        "Start the nodes that \"pgctl explain\" lists and make their servers reachable, or retry with \
         --accept-data-loss.",
    ))
}

/// The feature level from which every agent applies `CancelSwitchover`.
const CANCEL_LEVEL: u64 = 3;

/// Whether a cancellation applies to a switchover in preparation rather than to a scheduled one.
pub(super) fn cancels_preparation(state: &ClusterState) -> bool {
    let phase = state.switchover.as_ref().map(|running| running.phase);
    phase == Some(SwitchoverPhase::Preparing) && state.level >= CANCEL_LEVEL
}
