//! Keeps a copy of a state directory, such as that of a cloned virtual machine, out of the cluster.
//!
//! A copy has the original's node ID and its stored promises. It could therefore vote twice, displace the original's
//! lease renewals, or confirm that the node's PostgreSQL server has stopped while the original's still runs. Locally, a
//! copy is indistinguishable from a node that has moved, so the agent queries the other agents before it starts Raft.
//! See "Clone check" in `docs/safety.md`.
//!
//! The agent describes itself in an `IdentityClaim`, sends a `Hello` request to the other agents, and compares the
//! claim with their replies. Each reply includes *sightings*: what that agent has last seen of each member. `verify`
//! does this at startup, and `watch` while the agent runs.
//!
//! A refusal is permanent. Otherwise the copy would take over, with outdated state, at the original's next reboot.

mod assess;
mod location;

use crate::change::Change;
use crate::context::RpcContext;
use crate::identity::Identity;
use crate::node::{Node, wall_time};
use crate::store::{self, OpenError};
use agent_core::cluster::{ClusterState, Command, EventKind};
use agent_core::ids::NodeId;
use assess::{Conflict, IdentityClaim, Replies, Verdict};
use location::{Location, Start};
use proto::peer;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// The file that marks a state directory as refused. It contains the reason.
const MARKER_FILE: &str = "refused";
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
const EVENT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a running agent without a Raft leader repeats the check.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The reason why the agent must not use its state directory.
#[derive(Debug, thiserror::Error)]
pub enum CloneError {
    #[error(
        "state directory \"{directory}\" is a copy of the state of node \"{name}\": {reason}; on a cloned machine, \
         delete the state directory and run \"pgctl join\" with a new node name; if this is the only machine of \
         node \"{name}\", move the state directory aside and restart the agent"
    )]
    Refused {
        directory: String,
        name: String,
        reason: String,
    },
    #[error(transparent)]
    Open(#[from] OpenError),
}

impl CloneError {
    /// The agent's exit code after [`CloneError::Refused`]. A restart cannot help.
    pub const EXIT_CODE: u8 = 77;
}

/// Waits until no other agent can be using this node's identity, then records the directory's location.
///
/// `state` includes the whole local log, which ends at `last_index`. `incarnation` is the sequence number of this start
/// of the agent.
pub(crate) async fn verify(
    context: &RpcContext,
    state: &ClusterState,
    last_index: u64,
    incarnation: u64,
) -> Result<(), CloneError> {
    let directory = &context.config.state_dir;
    let io_error = |source: io::Error| OpenError::Io {
        what: "could not verify the location of state directory",
        path: directory.display().to_string(),
        source,
    };
    if let Some(reason) = store::read_file(directory, MARKER_FILE).map_err(io_error)? {
        return Err(refusal_error(
            context,
            String::from_utf8_lossy(&reason).into_owned(),
        ));
    }
    // A mere restart, from the same directory during the same boot, needs no check: the directory's lock excludes a
    // second agent. Neither does a node that has no identity yet.
    let current = Location::current(directory, &context.config.member.peer).map_err(io_error)?;
    let previous = Location::load(directory)?;
    let start_kind = current.start_after(previous.as_ref());
    if let Some(identity) = context.identity_store.get()
        && start_kind != Start::Restart
    {
        // This start has reported nothing yet, so the others can have seen at most the previous incarnation.
        let last_incarnation = incarnation.saturating_sub(1);
        let mut claim = claim(context, &identity, state, last_index, last_incarnation);
        // The original of a copy would still answer at this node's previous address.
        claim
            .addresses
            .extend(previous_address(previous.as_ref(), state, identity.node_id));
        // `Unrecorded` means that the previous agent version stored no location. The other members are not queried in
        // that case, because an upgraded primary must renew its lease and cannot wait for members that are down.
        let members = match start_kind {
            Start::Unrecorded => BTreeSet::new(),
            _ => member_addresses(context, &identity, state),
        };
        wait_for_verdict(context, &claim, start_kind, &members).await?;
    }
    record_location(directory, &current, previous.as_ref()).map_err(io_error)?;
    Ok(())
}

/// Returns the address of `node` at its previous start. Without a recorded location, it comes from the cluster state.
fn previous_address(previous: Option<&Location>, state: &ClusterState, node: NodeId) -> Option<String> {
    match previous {
        Some(location) => Some(location.peer.clone()),
        None => state.members.get(&node).map(|member| member.peer.clone()),
    }
}

/// Stores the `current` location, if it has changed.
fn record_location(directory: &Path, current: &Location, previous: Option<&Location>) -> io::Result<()> {
    if previous == Some(current) {
        return Ok(());
    }
    match current.store(directory) {
        // With the previous record, the next start repeats the check.
        Err(error) if previous.is_some() && agent_ports::reserve::is_out_of_space(&error) => {
            tracing::warn!(%error, "could not record the location of the state directory");
            Ok(())
        }
        stored => stored,
    }
}

/// Queries the other agents until their replies show whether this agent may proceed, and publishes why it waits.
async fn wait_for_verdict(
    context: &RpcContext,
    claim: &IdentityClaim,
    start_kind: Start,
    members: &BTreeSet<String>,
) -> Result<(), CloneError> {
    let name = &context.config.member.name;
    // Since when the replies have continuously shown recent activity of an agent with this node's ID.
    let mut other_active_since: Option<Instant> = None;
    loop {
        let replies = query_agents(context, claim, members).await;
        let other_active_for = other_active_since
            .map(|since| since.elapsed())
            .unwrap_or_default();
        let reason = match claim.assess(start_kind, &replies, other_active_for) {
            Verdict::Proceed => return Ok(()),
            Verdict::Refuse(conflict) => {
                return Err(record_refusal(context, claim, &replies, &conflict).await);
            }
            Verdict::AwaitSilence => {
                other_active_since.get_or_insert_with(Instant::now);
                format!("another agent of node \"{name}\" was active recently; verifying that it has stopped")
            }
            Verdict::AwaitOwnAddress => {
                other_active_since = None;
                format!(
                    "the machine or state directory of node \"{name}\" has changed, and its address {} does not lead \
                     to this agent; if the node has moved, correct cluster.members or peer.advertise",
                    context.config.member.peer
                )
            }
            Verdict::AwaitMembers => {
                other_active_since = None;
                format!(
                    "the machine, address or state directory of node \"{name}\" has changed; a majority of the \
                     agents must respond to rule out that this is a clone"
                )
            }
        };
        context.set_wait_reasons(vec![reason]);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns once another copy has taken this running agent's place. That can happen if both start at the same moment,
/// or if the copy starts while this agent is cut off. The Raft leader then stops contacting this agent.
pub(crate) async fn watch(context: &RpcContext, node: &Node, incarnation: u64) -> CloneError {
    loop {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        if node.is_in_contact() {
            continue;
        }
        let state = node.view.state();
        // The log can grow while the other agents are queried, so its length proves nothing here. Passing `u64::MAX`
        // as the last index disables that comparison.
        let claim = claim(context, &node.identity, &state, u64::MAX, incarnation);
        let replies = query_agents(
            context,
            &claim,
            &member_addresses(context, &node.identity, &state),
        )
        .await;
        if let Some(conflict) = claim.conflict(&replies) {
            return record_refusal(context, &claim, &replies, &conflict).await;
        }
    }
}

/// Builds the description of this agent that is compared with the other agents' replies.
fn claim(
    context: &RpcContext,
    identity: &Identity,
    state: &ClusterState,
    last_index: u64,
    incarnation: u64,
) -> IdentityClaim {
    IdentityClaim {
        cluster_id: identity.cluster_id.clone(),
        node_id: identity.node_id.0,
        // This ID is unique to the running process, so the agent can recognize its own reply.
        start_id: context.config.start_id,
        incarnation,
        last_index,
        addresses: [context.config.member.peer.clone()].into(),
        // The size of the cluster. While the replicated state is empty, use the configured member list.
        members: match state.members.len() {
            0 => context.members.len(),
            member_count => member_count,
        },
    }
}

/// Returns the other members' addresses. It includes the configured addresses, because those members may have moved as
/// well.
fn member_addresses(context: &RpcContext, identity: &Identity, state: &ClusterState) -> BTreeSet<String> {
    let known = state.members.values().map(|it| (&it.name, &it.peer));
    let configured = context.members.iter().map(|it| (&it.name, &it.peer));
    known
        .chain(configured)
        .filter(|(name, _)| **name != identity.name)
        .map(|(_, address)| address.clone())
        .collect()
}

/// Queries the members, this node's own addresses, and then any other address that the members have for this node.
async fn query_agents(context: &RpcContext, claim: &IdentityClaim, members: &BTreeSet<String>) -> Replies {
    let addresses: BTreeSet<String> = members.union(&claim.addresses).cloned().collect();
    let mut replies = hello_all(context, &addresses).await;
    let further: BTreeSet<String> = claim
        .sightings(&replies)
        .map(|(_, sighting)| sighting.peer.clone())
        .filter(|address| !addresses.contains(address))
        .collect();
    replies.extend(hello_all(context, &further).await);
    replies
}

async fn hello_all(context: &RpcContext, addresses: &BTreeSet<String>) -> Replies {
    let calls = addresses.iter().map(|address| async move {
        let request = peer::HelloRequest {
            cluster_name: context.config.cluster_name.clone(),
            from: context.config.member.name.clone(),
        };
        let reply = context.channels.hello(address, request, HELLO_TIMEOUT).await;
        Some((address.clone(), reply.ok()?))
    });
    futures::future::join_all(calls)
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Marks the state directory and records a cluster event.
async fn record_refusal(
    context: &RpcContext,
    claim: &IdentityClaim,
    replies: &Replies,
    conflict: &Conflict,
) -> CloneError {
    let reason = conflict.to_string();
    let marker = context.config.state_dir.join(MARKER_FILE);
    if let Err(error) = agent_ports::durable::replace(&marker, reason.as_bytes()) {
        tracing::error!(%error, "could not write file \"{}\"", marker.display());
    }
    let member = &context.config.member;
    let event = Command::note(
        EventKind::CloneRefused,
        format!(
            "{}: refused the agent at {}, whose state directory is a copy: {reason}",
            member.name, member.peer
        ),
        wall_time(),
    );
    if !record_event(context, claim, replies, event).await {
        tracing::warn!("could not record the event \"clone-refused\": the Raft leader is not reachable");
    }
    refusal_error(context, reason)
}

/// Offers the event to each agent that replied, and returns whether one applied it. Only the Raft leader accepts it.
async fn record_event(
    context: &RpcContext,
    claim: &IdentityClaim,
    replies: &Replies,
    event: Command,
) -> bool {
    let change = Change::Propose(Box::new(event)).to_message();
    let agents = replies
        .iter()
        .filter(|(_, reply)| reply.cluster_id == claim.cluster_id && reply.start_id != claim.start_id);
    for (address, reply) in agents {
        let request = peer::ForwardRequest {
            // No node has the ID 0. The refused agent must not impersonate its original.
            route: Some(crate::wire::route(&claim.cluster_id, 0, reply.node_id)),
            deadline_ms: u64::try_from(EVENT_TIMEOUT.as_millis()).unwrap_or(u64::MAX),
            change: Some(change.clone()),
        };
        let forward = context
            .channels
            .call(address, EVENT_TIMEOUT, |mut peer| async move {
                peer.forward(request).await
            });
        if let Ok(Some(peer::forward_reply::Outcome::Applied(_))) = forward.await.map(|reply| reply.outcome) {
            return true;
        }
    }
    false
}

fn refusal_error(context: &RpcContext, reason: String) -> CloneError {
    CloneError::Refused {
        directory: context.config.state_dir.display().to_string(),
        name: context.config.member.name.clone(),
        reason,
    }
}

/// Returns this agent's observations of all members, for its `Hello` reply.
pub(crate) fn sightings(node: &Node) -> Vec<peer::Sighting> {
    let state = node.view.state();
    let sighting = |(id, member): (&NodeId, &agent_core::cluster::Member)| peer::Sighting {
        node_id: id.0,
        peer: member.peer.clone(),
        ..node.sightings.get().map(|source| source(*id)).unwrap_or_default()
    };
    state.members.iter().map(sighting).collect()
}
