//! Bootstraps a cluster from nodes that belong to none.
//!
//! Only the founder may do so: the first node by name in a member list that all of them share. It first stores its own
//! identity, with a new cluster UUID, then assigns the others theirs, and starts the Raft group only when all have one.
//! After a crash, the stored identity lets it resume. A second cluster cannot result, because no node ever accepts
//! another identity.

use super::config::InitialMember;
use super::identity::{FORMAT, Identity};
use super::startup::Room;
use super::wire;
use agent_core::cluster::Member;
use agent_core::ids::NodeId;
use proto::peer::AdoptRequest;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

const ADOPT_DEADLINE: Duration = Duration::from_secs(2);
const AGAIN: Duration = Duration::from_millis(300);

/// Creates the founder's identity for a new cluster of these members. The founder is the first of them.
pub(super) fn new_identity(members: Vec<Member>) -> Identity {
    let founding_members: BTreeMap<NodeId, Member> = members
        .into_iter()
        .zip(1..)
        .map(|(member, number)| (NodeId(number), member))
        .collect();
    Identity {
        format: FORMAT,
        cluster_id: uuid::Uuid::new_v4().to_string(),
        node_id: NodeId(1),
        name: founding_members
            .get(&NodeId(1))
            .map(|member| member.name.clone())
            .unwrap_or_default(),
        founding_members,
        founder: true,
    }
}

/// Assigns every other initial member its identity, and retries until all have accepted.
pub(super) async fn adopt_others(room: &Room, identity: &Identity) {
    loop {
        let others = identity
            .founding_members
            .iter()
            .filter(|(number, _)| **number != identity.node_id);
        let asked = others.map(|(number, member)| adopt(room, identity, *number, member));
        let missing: Vec<String> = futures::future::join_all(asked)
            .await
            .into_iter()
            .filter_map(Result::err)
            .collect();
        if missing.is_empty() {
            return;
        }
        room.report(missing);
        tokio::time::sleep(AGAIN).await;
    }
}

async fn adopt(room: &Room, identity: &Identity, number: NodeId, member: &Member) -> Result<(), String> {
    let request = AdoptRequest {
        cluster_name: room.config.cluster_name.clone(),
        cluster_id: identity.cluster_id.clone(),
        node_id: number.0,
        name: member.name.clone(),
        members_hash: room.members_hash.clone(),
        founding_members: wire::to_json(&identity.founding_members),
    };
    let call = room
        .channels
        .call(&member.peer, ADOPT_DEADLINE, |mut peer| async move {
            peer.adopt(request).await
        })
        .await;
    match call {
        Ok(reply) if reply.accepted => Ok(()),
        Ok(reply) => Err(format!(
            "node \"{}\" at {} refused to join the new cluster {}: {}",
            member.name, member.peer, identity.cluster_id, reply.refusal
        )),
        Err(error) => Err(format!(
            "could not add node \"{}\" to the new cluster: {error}",
            member.name
        )),
    }
}

/// Returns the hexadecimal SHA-256 of a member list sorted by name. Nodes bootstrap a cluster together only if their
/// hashes match.
pub(super) fn members_hash(sorted: &[InitialMember]) -> String {
    hex(&Sha256::digest(wire::to_json(&sorted)))
}

fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
            // Writing into a `String` cannot fail.
            let _ = write!(text, "{byte:02x}");
            text
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, peer: &str) -> InitialMember {
        InitialMember {
            name: name.into(),
            peer: peer.into(),
            witness: false,
        }
    }

    #[test]
    fn the_hash_tells_every_difference_of_two_lists() {
        let list = [member("n1", "a:1"), member("n2", "b:1")];
        let mut witness = list.clone();
        witness[1].witness = true;
        let others = [
            vec![member("n1", "a:1")],
            vec![member("n1", "a:1"), member("n2", "b:2")],
            vec![member("n1", "a:1n2"), member("", "b:1")],
            witness.to_vec(),
        ];
        for other in others {
            assert_ne!(members_hash(&list), members_hash(&other), "{other:?}");
        }
        assert_eq!(members_hash(&list), members_hash(&list.clone()));
    }
}
