//! Collects what this node and the other survivors of a lost majority have, for `pgctl recover`. It changes nothing.
//!
//! A `Survey` describes one node: its cluster state, its end of WAL and the repositories that it can read. It also says
//! whether the node sees signs of a working majority, such as renewals of the primary's lease.

use super::error::RecoveryError;
use crate::driver::node::{ManagedServer, Node};
use crate::driver::peers::{PeerError, Peers, call_with_timeout, envelope};
use agent_consensus::{ConsensusHandle, MAX_MESSAGE_BYTES};
use agent_core::cluster::recovery::{Survey, Surveys, newest_state};
use agent_core::cluster::{ClusterState, Member, Membership};
use agent_core::ids::{DataId, NodeId};
use agent_core::timeline_mark::TimelineMarks;
use agent_core::view::{PgObservation, Server};
use futures::future::try_join_all;
use pg_formats::{TimelineId, WalEnd};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A survey reads the WAL since the last checkpoint, and lists the repositories.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(600);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// PostgreSQL's SSLRequest message, which a server answers without authentication.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

/// Describes this node.
pub(in crate::driver) async fn local(node: &Node) -> Survey {
    let applied = node.consensus.applied_index();
    let state = node.consensus.state();
    let LocalData {
        end,
        marks,
        diverged,
        data,
        newest_timeline,
    } = match &node.server {
        Some(server) => LocalData::read(node, server, &state).await,
        None => LocalData::of_witness(),
    };
    let repositories = match node.restores.get() {
        Some(archive) => archive.survey(state.clone(), end.clone().ok()).await,
        None => BTreeMap::new(),
    };
    let (lease, reports) = (node.lease.status(), node.reports.view());
    let primary = state
        .holder
        .and_then(|holder| reports.reports.get(&holder)?.1.pg.as_ref());
    Survey {
        applied,
        pledge: lease.pledge,
        sees_majority: lease.valid(),
        forks: end.iter().flat_map(|end| end.history.switches.clone()).collect(),
        position: end.map(|end: WalEnd| end.position()),
        marks,
        data,
        newest_timeline,
        primary_position: primary.and_then(PgObservation::position),
        diverged,
        repositories,
        state: ClusterState::clone(&state),
    }
}

/// What a survey reads from the data directory.
struct LocalData {
    /// The end of WAL, or why the data is unusable.
    end: Result<WalEnd, String>,
    /// The marks in the timeline history files, which tie each timeline to the primary that created it.
    marks: TimelineMarks,
    /// The server has written WAL as a primary that the cluster had not chosen.
    diverged: bool,
    data: Option<DataId>,
    newest_timeline: Option<TimelineId>,
}

impl LocalData {
    fn of_witness() -> LocalData {
        LocalData {
            end: Err("a witness has no data".to_owned()),
            marks: TimelineMarks::new(),
            diverged: false,
            data: None,
            newest_timeline: None,
        }
    }

    async fn read(node: &Node, server: &ManagedServer, state: &ClusterState) -> LocalData {
        let instance = &server.instance;
        let pg = instance.observer().observe_with_long_timeout().await;
        let mut end = match unusable_reason(node, state, &pg) {
            Some(reason) => Err(reason.to_owned()),
            None => instance
                .wal_files()
                .scan_wal()
                .await
                .map_err(|error| error.to_string()),
        };
        let mut marks = TimelineMarks::new();
        let reached = end.as_ref().ok().map(|end| end.history.timeline);
        if let Some(reached) = reached {
            match instance.observer().timeline_marks(TimelineId(1), reached).await {
                Some(found) => marks = found,
                None => end = Err("could not read the timeline history files".to_owned()),
            }
        }
        // Without a majority, the node loop may not have marked the data directory.
        let diverged = pg.diverged.is_some()
            || pg
                .control
                .is_some_and(|it| state.wrote_without_a_grant(node.id(), &it));
        let newest_timeline = instance.observer().newest_timeline().await;
        LocalData {
            end,
            marks,
            diverged,
            data: pg.data,
            newest_timeline,
        }
    }
}

fn unusable_reason<'a>(node: &Node, state: &ClusterState, pg: &'a PgObservation) -> Option<&'a str> {
    let memory = &node.lock_state().memory;
    match &pg.server {
        Server::NoData => Some("the data directory is empty"),
        Server::Unusable { why } => Some(why),
        Server::Busy { .. } => Some("the data directory is being replaced"),
        _ if pg.system_id() != state.system_id => {
            Some("the data directory does not have the cluster's system identifier")
        }
        _ if memory.rewind_incomplete || memory.needs_wal || pg.unrecovered => {
            Some("a rewind or copy has not reached a consistent state")
        }
        _ if memory.restored.is_some() => Some("an in-place restore has replaced the data directory"),
        _ => None,
    }
}

/// Surveys every member that responds, including those that only another survivor knows of.
pub(super) async fn all(node: &Node, consensus: &ConsensusHandle) -> Result<Surveys, RecoveryError> {
    if node.consensus.membership() == Membership::Removed {
        return Err(RecoveryError::Removed);
    }
    let mut surveys = Surveys::new();
    // For each survivor, the node whose lease renewals arrive there.
    let mut renewing = BTreeMap::new();
    // The members that were asked, each with its address. A newer state can name further ones.
    let mut asked = BTreeSet::new();
    loop {
        let state =
            newest_state(&surveys).map_or_else(|| node.consensus.state(), |it| it.state.clone().into());
        let mut requests = Vec::new();
        for (id, member) in &state.members {
            let is_new = asked.insert((*id, member.peer.clone()));
            if is_new {
                requests.push(ask(node, consensus, &state, *id, member));
            }
        }
        if requests.is_empty() {
            break;
        }
        for reply in try_join_all(requests).await?.into_iter().flatten() {
            renewing.extend(reply.renewing.map(|holder| (reply.node, holder)));
            surveys.insert(reply.node, reply.survey);
        }
    }
    // A survivor's own renewals prove nothing, because it reports whether they succeed.
    renewing.retain(|_, holder| !surveys.contains_key(holder));
    for (id, survey) in &mut surveys {
        survey.sees_majority |= renewing.contains_key(id);
    }
    Ok(surveys)
}

struct Reply {
    node: NodeId,
    survey: Survey,
    /// The node whose lease renewals arrive there.
    renewing: Option<NodeId>,
}

/// Surveys one member. Returns `None` if it is lost: no agent responds, or one without state and data.
async fn ask(
    node: &Node,
    consensus: &ConsensusHandle,
    state: &ClusterState,
    id: NodeId,
    member: &Member,
) -> Result<Option<Reply>, RecoveryError> {
    let hello = match consensus.greet(member).await {
        Some(hello) if !hello.cluster_id.is_empty() => hello,
        Some(hello) if hello.has_data => return Err(RecoveryError::DataWithoutState(member.name.clone())),
        Some(_) | None => return Ok(None),
    };
    if hello.cluster_id != state.cluster_id {
        return Err(RecoveryError::OtherCluster(member.name.clone()));
    }
    let request = async {
        if id == node.id() {
            return Ok(local(node).await);
        }
        let client = Peers::new(&node.connector).client(state, id);
        let mut client = client
            .ok_or(PeerError::UnknownAddress)?
            .max_decoding_message_size(MAX_MESSAGE_BYTES);
        // The member may have rejoined under an ID that this node does not know yet.
        let call = client.survey(envelope(state, node.id(), NodeId(hello.node_id)));
        Ok(serde_json::from_slice(
            &call_with_timeout(SURVEY_TIMEOUT, call).await?.survey,
        )?)
    };
    let mut survey = request
        .await
        .map_err(|error: PeerError| RecoveryError::NoSurvey {
            name: member.name.clone(),
            error: error.to_string(),
        })?;
    survey.sees_majority |= hello.has_leader;
    Ok(Some(Reply {
        node: NodeId(hello.node_id),
        survey,
        renewing: hello
            .sightings
            .iter()
            .find(|it| it.holds_lease)
            .map(|it| NodeId(it.node_id)),
    }))
}

/// Fails if PostgreSQL responds at the address of a lost member.
pub(super) async fn check_server_is_down(member: &Member) -> Result<(), RecoveryError> {
    let probe = async {
        let mut stream = tokio::net::TcpStream::connect(member.server()?).await.ok()?;
        stream.write_all(&SSL_REQUEST).await.ok()?;
        stream.read_u8().await.ok()
    };
    match tokio::time::timeout(PROBE_TIMEOUT, probe).await {
        Ok(Some(_)) => Err(RecoveryError::ServerAlive(member.name.clone())),
        Ok(None) | Err(_) => Ok(()),
    }
}
