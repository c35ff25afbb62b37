//! Tests of several lease threads in one process, with real sockets and a scripted resolver.
//!
//! The holder is the node that may be primary during a numbered epoch. Its lease is valid once a majority of the voters
//! has answered its UDP renewals, so it must find their addresses.

use super::*;
use agent_core::cluster::{ClusterState, Command, Member, MemberKind, Secrets};
use agent_core::ids::{Epoch, NodeId};
use agent_ports::NameResolver;
use std::collections::BTreeMap;
use std::sync::Mutex;
use test_support::wait_until;

/// A fake resolver. Looking up a name that it does not have blocks.
#[derive(Default)]
struct FakeResolver(Mutex<BTreeMap<String, SocketAddr>>);

impl NameResolver for FakeResolver {
    fn resolve(&self, name: &str) -> std::io::Result<Vec<SocketAddr>> {
        loop {
            if let Some(entry) = self.0.lock().expect("not poisoned").get(name) {
                return Ok(vec![*entry]);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

struct TestNode {
    lease: Lease,
    address: SocketAddr,
    dir: tempfile::TempDir,
}

/// Starts a lease on a free local port. `incarnation` is the agent's start counter.
fn start_node(resolver: &Arc<FakeResolver>, incarnation: u64) -> TestNode {
    let dir = tempfile::tempdir().expect("a directory");
    let free = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let address = free.local_addr().expect("bound");
    drop(free);
    let names = AddressCache::new(resolver.clone());
    let promise = Duration::from_secs(3);
    let lease = start_with_resolver(
        names,
        address,
        dir.path(),
        promise,
        incarnation,
        Fences::default(),
    );
    TestNode {
        lease: lease.expect("a lease"),
        address,
        dir,
    }
}

/// Returns a cluster of nodes with these addresses, numbered from 1. Node 1 holds epoch 1.
fn state(peers: &[&str]) -> ClusterState {
    let ids = || (1..).map(NodeId);
    let members = ids().zip(peers).map(|(id, peer)| {
        let member = Member {
            name: format!("n{id}"),
            kind: MemberKind::Data,
            peer: (*peer).to_owned(),
            http: String::new(),
            postgres: String::new(),
            tags: BTreeMap::new(),
            nofailover: false,
        };
        (id, member)
    });
    let mut state = ClusterState::default();
    let bootstrap = Command::Bootstrap {
        cluster_id: "c".to_owned(),
        name: "c".to_owned(),
        members: members.collect(),
        settings: Box::default(),
        secrets: Secrets {
            replication_password: "r".into(),
            rewind_password: "w".into(),
        },
        auto_standbys: false,
        refuses_clients: false,
        awaits_data: false,
        follows: None,
    };
    state
        .apply(&bootstrap)
        .expect("the bootstrap command is accepted");
    state.apply_voters(1, &[ids().take(peers.len()).collect()]);
    state.epoch = Epoch(1);
    state.holder = Some(NodeId(1));
    state
}

#[test]
fn hung_name_lookup_does_not_block_an_epoch() {
    let resolver = Arc::new(FakeResolver::default());
    let (holder, voter) = (start_node(&resolver, 1), start_node(&resolver, 1));
    let state = state(&[&holder.address.to_string(), &voter.address.to_string(), "dead:7"]);
    voter.lease.apply_cluster_state(NodeId(2), &state);
    holder.lease.apply_cluster_state(NodeId(1), &state);
    wait_until("a majority has confirmed the epoch", || {
        holder.lease.status().valid()
    });
    assert_eq!(
        holder.lease.status().voters,
        1,
        "voter set 1 gave every deadline, because no earlier agent can have had a later one"
    );
}

#[test]
fn pledge_that_cannot_be_written_is_withdrawn() {
    let resolver = Arc::new(FakeResolver::default());
    let voter = start_node(&resolver, 1);
    // A directory in place of the temporary file makes the write fail.
    let obstacle = voter.dir.path().join("pledge.new");
    std::fs::create_dir(&obstacle).expect("a directory");
    assert!(voter.lease.release(Epoch(2), None).is_err());
    assert_eq!(voter.lease.status().pledge, Epoch(0));
    std::fs::remove_dir(&obstacle).expect("removed");
    voter.lease.release(Epoch(2), None).expect("written");
    let stored = PledgeFile::new(voter.dir.path()).load().expect("readable");
    assert_eq!(stored.epoch, Epoch(2));
}

#[test]
fn pledge_that_has_reached_the_file_stays_in_force_but_is_not_confirmed() {
    let resolver = Arc::new(FakeResolver::default());
    let voter = start_node(&resolver, 1);
    // This is the state after a write whose rename succeeded, and whose fsync of the directory failed.
    let file = PledgeFile::new(voter.dir.path());
    let mut renamed = file.load().expect("readable");
    renamed.epoch = Epoch(2);
    file.store(renamed).expect("written");
    std::fs::create_dir(voter.dir.path().join("pledge.new")).expect("a directory");
    for _ in 0..2 {
        assert!(voter.lease.release(Epoch(2), None).is_err());
        assert_eq!(voter.lease.status().pledge, Epoch(2));
    }
}

#[test]
fn finds_moved_voter_and_learns_holder_address() {
    let resolver = Arc::new(FakeResolver::default());
    let (holder, voter) = (start_node(&resolver, 1), start_node(&resolver, 1));
    // The voter's old address, which no longer replies.
    let old_socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let set_record = |address| {
        resolver
            .0
            .lock()
            .expect("not poisoned")
            .insert("w:7".to_owned(), address)
    };
    set_record(old_socket.local_addr().expect("bound"));
    // The voter cannot resolve the lease holder's name.
    let state = state(&["dead:7", "w:7"]);
    voter.lease.apply_cluster_state(NodeId(2), &state);
    holder.lease.apply_cluster_state(NodeId(1), &state);
    let refresh = || holder.lease.refresh_addresses();
    old_socket
        .set_read_timeout(Some(Duration::from_millis(20)))
        .expect("set");
    wait_until("the holder sends a renewal to the voter's old address", || {
        refresh();
        old_socket.recv_from(&mut [0; LENGTH]).is_ok()
    });
    set_record(voter.address);
    wait_until("the voter confirms the lease from its new address", || {
        refresh();
        holder.lease.status().valid()
    });
    // Swap the roles. Node 2 knows the address of node 1 only from the datagrams that it has received.
    let mut next_state = state.clone();
    next_state.epoch = Epoch(2);
    next_state.holder = Some(NodeId(2));
    holder.lease.apply_cluster_state(NodeId(1), &next_state);
    voter.lease.apply_cluster_state(NodeId(2), &next_state);
    wait_until("the new holder reaches the former one", || {
        voter.lease.status().valid()
    });
}
