//! Moves this node to the *successor*, the cluster that `pgctl recover` forms from the survivors of a lost majority.
//!
//! Writing the successor's first state to a file decides the move, and the next start of the agent performs it. The
//! file stays, so that the other survivors can copy it. See section 15 of `docs/safety.md`.

use super::context::RpcContext;
use super::identity::{self, FORMAT, Identity};
use super::store::{self, Directory, OpenError};
use super::types::{LeaderId, LogId, Membership, RaftNode, Snapshot, SnapshotMeta, StoredMembership};
use super::wire;
use agent_core::cluster::ClusterState;
use agent_ports::checksummed::{self, Checksummed};
use agent_ports::{durable, failpoint};
use proto::peer::Done;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

const FILE: &str = "recovery.json";
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// Not a failure: the agent must start again, as a member of the successor.
#[derive(Debug, thiserror::Error)]
#[error("restarting as a member of the recovered cluster")]
pub struct Recovered;

/// Returns the first state of the latest successor that this node has joined, or is about to.
pub(super) fn load(state_dir: &Path) -> io::Result<Option<ClusterState>> {
    let Some(bytes) = store::read_file(state_dir, FILE)? else {
        return Ok(None);
    };
    let Checksummed::Valid(json) = checksummed::decode(&bytes) else {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
    };
    wire::decode_state(json.as_bytes())
        .map(Some)
        .map_err(io::Error::other)
}

fn continues(successor: &ClusterState, identity: &Identity) -> bool {
    let member = successor.members.get(&identity.node_id);
    successor.former_cluster_ids.last() == Some(&identity.cluster_id)
        && member.is_some_and(|member| member.name == identity.name)
}

/// Durably commits this node to `successor`, and asks the agent to restart.
pub(super) async fn commit(context: &RpcContext, successor: &ClusterState) -> io::Result<()> {
    let _guard = context.recovery_lock.lock().await;
    let identity = context.identity_store.get();
    if *context.recovered.borrow() || !identity.is_some_and(|it| continues(successor, &it)) {
        return Err(io::Error::other("this node belongs to another recovery"));
    }
    let contents = checksummed::encode(&String::from_utf8_lossy(&wire::to_json(successor)));
    let path = context.config.state_dir.join(FILE);
    tokio::task::spawn_blocking(move || durable::replace(&path, contents.as_bytes())).await??;
    failpoint::reach("recovery-committed");
    context.recovered.send_replace(true);
    Ok(())
}

/// Commits this node to the successor that the agent at `address` belongs to.
pub(super) async fn follow(context: &RpcContext, address: &str) -> io::Result<()> {
    let call = context
        .channels
        .call(address, COPY_TIMEOUT, |mut peer| async move {
            peer.get_first_state(Done {}).await
        });
    let reply = call.await.map_err(io::Error::other)?;
    commit(
        context,
        &wire::decode_state(&reply.state).map_err(io::Error::other)?,
    )
    .await
}

/// Performs a committed move. The identity changes last, so an interrupted move is repeated.
pub(super) fn complete(state_dir: &Path, name: &str, directory: &mut dyn Directory) -> Result<(), OpenError> {
    let Some(identity) = identity::IdentityStore::open(state_dir, name)?.get() else {
        return Ok(());
    };
    let failed = |source| OpenError::Io {
        what: "could not apply file",
        path: state_dir.join(FILE).display().to_string(),
        source,
    };
    let Some(successor) = load(state_dir)
        .map_err(failed)?
        .filter(|it| continues(it, &identity))
    else {
        return Ok(());
    };
    store::reset(directory, &first_snapshot(&successor).map_err(failed)?).map_err(failed)?;
    failpoint::reach("recovery-log-reset");
    let identity = Identity {
        format: FORMAT,
        cluster_id: successor.cluster_id,
        node_id: identity.node_id,
        name: identity.name.clone(),
        founding_members: BTreeMap::new(),
        founder: false,
    };
    identity::write(state_dir, &identity).map_err(failed)
}

/// Builds the snapshot with which every survivor starts.
fn first_snapshot(state: &ClusterState) -> io::Result<Snapshot> {
    let members = state.members.iter();
    let nodes: BTreeMap<u64, RaftNode> = members.map(|(id, member)| (id.0, member.into())).collect();
    let membership =
        Membership::new(vec![nodes.keys().copied().collect()], nodes).map_err(io::Error::other)?;
    // No node has ID zero, so none takes itself for the leader that wrote this entry.
    let last_log_id = Some(LogId::new(LeaderId { term: 1, node_id: 0 }, state.voters.version));
    Ok(Snapshot {
        meta: SnapshotMeta {
            last_log_id,
            last_membership: StoredMembership::new(last_log_id, membership),
        },
        snapshot: wire::to_json(state),
    })
}
