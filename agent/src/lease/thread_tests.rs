//! Tests of several leases in one process, with real sockets and a scripted resolver.

use super::*;
use agent_core::cluster::{ClusterState, Command, Member, MemberKind, Secrets};
use agent_core::ids::{Epoch, NodeId};
use agent_ports::LookUp;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;

/// A fake resolver. Looking up a name that it does not have blocks.
#[derive(Default)]
struct Records(Mutex<BTreeMap<String, SocketAddr>>);

impl LookUp for Records {
    fn look_up(&self, name: &str) -> std::io::Result<Vec<SocketAddr>> {
        loop {
            if let Some(found) = self.0.lock().expect("not poisoned").get(name) {
                return Ok(vec![*found]);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

struct Place {
    lease: Lease,
    address: SocketAddr,
    _dir: tempfile::TempDir,
}

fn place(records: &Arc<Records>, incarnation: u64) -> Place {
    let dir = tempfile::tempdir().expect("a directory");
    let free = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let address = free.local_addr().expect("bound");
    drop(free);
    let names = Names::new(records.clone());
    let promise = Duration::from_secs(3);
    let lease = start_by(
        names,
        address,
        dir.path(),
        promise,
        incarnation,
        Fences::default(),
    );
    Place {
        lease: lease.expect("a lease"),
        address,
        _dir: dir,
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
    let found = Command::Found {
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
    state.apply(&found).expect("founded");
    state.apply_voters(1, &[ids().take(peers.len()).collect()]);
    state.epoch = Epoch(1);
    state.holder = Some(NodeId(1));
    state
}

fn wait(what: &str, condition: impl Fn() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < Duration::from_secs(30), "{what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[test]
fn an_epoch_is_taken_up_while_the_name_of_another_voter_hangs() {
    let records = Arc::new(Records::default());
    let (holder, voter) = (place(&records, 1), place(&records, 1));
    let state = state(&[&holder.address.to_string(), &voter.address.to_string(), "dead:7"]);
    voter.lease.follow(NodeId(2), &state);
    holder.lease.follow(NodeId(1), &state);
    wait("a majority has confirmed the epoch", || {
        holder.lease.status().valid()
    });
    assert_eq!(
        holder.lease.status().voters,
        1,
        "no earlier incarnation could have a later deadline"
    );
}

#[test]
fn a_voter_that_moved_is_found_again_and_the_holder_is_known_by_its_datagrams() {
    let records = Arc::new(Records::default());
    let (holder, voter) = (place(&records, 1), place(&records, 1));
    // The voter's old address, which no longer replies.
    let before = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let put = |address| records.0.lock().expect("not poisoned").insert("w:7".to_owned(), address);
    put(before.local_addr().expect("bound"));
    // The voter cannot resolve the lease holder's name.
    let state = state(&["dead:7", "w:7"]);
    voter.lease.follow(NodeId(2), &state);
    holder.lease.follow(NodeId(1), &state);
    let look = || holder.lease.look_addresses_up();
    before
        .set_read_timeout(Some(Duration::from_millis(20)))
        .expect("set");
    wait("the holder asks where the voter was", || {
        look();
        before.recv_from(&mut [0; LENGTH]).is_ok()
    });
    put(voter.address);
    wait("the voter answers where it is now", || {
        look();
        holder.lease.status().valid()
    });
    let mut handed = state.clone();
    handed.epoch = Epoch(2);
    handed.holder = Some(NodeId(2));
    holder.lease.follow(NodeId(1), &handed);
    voter.lease.follow(NodeId(2), &handed);
    wait("the next holder knows where its voter is", || {
        voter.lease.status().valid()
    });
}
