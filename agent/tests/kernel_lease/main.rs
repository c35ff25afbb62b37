//! Tests the kernel lease against the real kernel. The kernel lease is an nftables packet filter that blocks
//! PostgreSQL's TCP traffic before the primary's lease, its time-limited permission to accept writes, expires (section
//! 8 of `docs/safety.md`).
//!
//! The tests check what clients see when the agent freezes, dies or restarts, and in each state of the filter: unarmed
//! (all traffic passes, as on a standby), open (traffic passes until a deadline) and closed. An echo server stands in
//! for PostgreSQL, and `from_now` takes milliseconds.

mod freezes;
mod network;
mod renewer;
mod saved_rules;
mod setup;

use agent_fencing::clock;
use agent_fencing::kernel_lease::{KernelLeaseError, PacketFilter, PacketFilterState};
use network::{Client, TIMEOUT, attach_test_filter, echo, from_now, in_network_namespace, table_id};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Returns the kind of error with which a client was rejected.
#[track_caller]
fn error_kind<T: std::fmt::Debug>(outcome: io::Result<T>) -> ErrorKind {
    outcome.expect_err("the filter should be closed").kind()
}

/// Asserts that a new connection is refused immediately instead of timing out.
#[track_caller]
fn assert_closed(server: SocketAddr) {
    assert_eq!(error_kind(Client::ping(server)), ErrorKind::ConnectionRefused);
}

#[track_caller]
fn assert_open(server: SocketAddr) {
    assert_eq!(Client::ping(server).expect("the filter should be open"), "hello");
}

#[test]
fn armed_filter_passes_clients_only_with_lease() {
    in_network_namespace("clients_pass_with_a_lease", || {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let server = echo(address);
            let mut filter = attach_test_filter(server);
            assert_eq!(filter.state(), PacketFilterState::Unarmed);
            let mut standby = Client::connect(server).expect("unarmed");
            assert_eq!(standby.round_trip("one").expect("an answer"), "one");

            filter.close().expect("arm and close the filter");
            assert_eq!(error_kind(standby.round_trip("two")), ErrorKind::ConnectionReset);
            assert_closed(server);

            filter.open_until(from_now(60_000)).expect("a minute is enough");
            let mut client = Client::connect(server).expect("connect through the open filter");
            assert_eq!(client.round_trip("three").expect("an answer"), "three");

            filter.close().expect("close the filter again");
            assert_eq!(error_kind(client.round_trip("four")), ErrorKind::ConnectionReset);
            assert_closed(server);

            filter.disarm().expect("the server is a standby now");
            assert_open(server);
        }
    });
}

#[test]
fn arming_and_opening_does_not_disturb_clients() {
    in_network_namespace("arming_and_opening", || {
        let server = echo("127.0.0.1:0");
        let mut filter = attach_test_filter(server);
        let mut reader = Client::connect(server).expect("unarmed");
        for _ in 0..200 {
            filter.open_until(from_now(60_000)).expect("armed and open");
            assert_eq!(reader.round_trip("read").expect("an answer"), "read");
            filter.disarm().expect("unarmed");
            assert_eq!(reader.round_trip("read").expect("an answer"), "read");
        }
    });
}

#[test]
fn expiry_resets_waiting_client_without_reply() {
    in_network_namespace("waiting_client", || {
        let server = echo("0.0.0.0:0");
        let server = SocketAddr::from(([127, 0, 0, 1], server.port()));
        let mut filter = attach_test_filter(SocketAddr::from(([0, 0, 0, 0], server.port())));
        // Test a reply that fits in one packet, and one that needs many.
        for length in [10, 1_000_000] {
            filter.open_until(from_now(1_500)).expect("open");
            let mut client = Client::connect(server).expect("connect through the open filter");
            // The echo server delays this reply by 2,000 ms, like a commit that waits. The lease expires before that.
            client
                .send(&format!("later 2000 {}", "x".repeat(length)))
                .expect("the timer still runs");
            let sent_at = Instant::now();
            assert_eq!(error_kind(client.read_line()), ErrorKind::ConnectionReset);
            assert!(
                sent_at.elapsed() < TIMEOUT,
                "the client timed out instead of being reset"
            );
        }
    });
}

#[test]
fn renewals_keep_connections_until_last_expires() {
    in_network_namespace("renewals_keep_busy_connections", || {
        let server = echo("127.0.0.1:0");
        let mut filter = attach_test_filter(server);
        let lease_ms = 1_500;
        let mut deadline = from_now(lease_ms);
        filter.open_until(deadline).expect("open");
        let mut client = Client::connect(server).expect("connect through the open filter");
        // Renew far more often than in production, to expose any gap between two timers.
        let until = Instant::now() + Duration::from_millis(2 * lease_ms);
        let (mut answers, mut renewals) = (0, 0);
        while Instant::now() < until {
            let next = from_now(lease_ms);
            match filter.open_until(next) {
                Ok(()) => deadline = next,
                // A renewal may fail on a busy machine. The previous timer then stays in effect.
                Err(error) => assert_eq!(error, KernelLeaseError::TooSlow),
            }
            renewals += 1;
            for _ in 0..3 {
                client
                    .round_trip("busy")
                    .expect("a renewed lease keeps connections");
                answers += 1;
            }
        }
        println!("{answers} answers through {renewals} timers");
        // Stop renewing. The filter must reset the connection before any clock reaches the last deadline.
        let first_rejected_at = loop {
            let sent_at = clock::read();
            if let Err(error) = client.round_trip("after the last renewal") {
                assert_eq!(error.kind(), ErrorKind::ConnectionReset);
                break sent_at;
            }
            assert!(!clock::read().any_reached(deadline), "an answer after the lease");
        };
        assert!(
            !first_rejected_at.any_reached(deadline),
            "the connection must be reset before the lease expires"
        );
        assert_closed(server);
    });
}

#[test]
fn servers_on_one_host_do_not_disturb_each_other() {
    in_network_namespace("servers_on_one_host", || {
        let first = echo("127.0.0.1:0");
        let same_port = echo(&format!("127.0.0.2:{}", first.port()));
        let other_port = echo("127.0.0.1:0");
        let attach_filter = |address, dir: &str| {
            PacketFilter::attach(
                agent_fencing::kernel_lease::TableId::new(address, dir.as_ref()),
                Box::new(clock::read),
            )
            .expect("a table of its own")
        };
        let mut closed = attach_filter(first, "/n1");
        let mut open = attach_filter(same_port, "/n2");
        let _unarmed = attach_filter(other_port, "/n3");
        closed.close().expect("close the filter");
        open.open_until(from_now(60_000)).expect("open");
        assert_closed(first);
        assert_open(same_port);
        assert_open(other_port);
        open.close().expect("close the filter");
        assert_closed(same_port);
        assert_open(other_port);
        closed.remove().expect("removed");
        assert_open(first);
        assert_closed(same_port);
    });
}

#[test]
fn flushing_the_ruleset_does_not_open_filter() {
    in_network_namespace("ruleset_flush", || {
        let server = echo("127.0.0.1:0");
        let mut filter = attach_test_filter(server);
        filter.close().expect("close the filter");
        if !filter.is_protected() {
            test_support::skip("linux-6.9", "the kernel cannot protect an nftables table");
            return;
        }
        let nft = |arguments: &[&str]| {
            let output = std::process::Command::new("nft").args(arguments).output();
            output.expect("nft; scripts/install-deps installs it")
        };
        assert!(nft(&["flush", "ruleset"]).status.success());
        let table = table_id(server).table().to_owned();
        assert!(!nft(&["delete", "table", "inet", &table]).status.success());
        assert_closed(server);
        // An operator can list the table, and delete it once its agent has exited.
        let listing = nft(&["list", "table", "inet", &table]).stdout;
        let listing = String::from_utf8_lossy(&listing);
        for part in [
            "flags owner",
            "pgctl kernel lease",
            "tcp dport vmap @lease",
            "tcp flags set ",
            "rst | ack accept",
            "drop comment",
        ] {
            assert!(listing.contains(part), "{part:?} is not in {listing}");
        }
        drop(filter);
        assert_closed(server);
        assert!(nft(&["delete", "table", "inet", &table]).status.success());
        assert_open(server);
    });
}

#[test]
fn measures_renewal_latency() {
    in_network_namespace("renewal_latency", || {
        let server = echo("127.0.0.1:0");
        let mut filter = attach_test_filter(server);
        let mut took: Vec<Duration> = (0..2_000)
            .map(|_| {
                let started = Instant::now();
                filter.open_until(from_now(2_000)).expect("renewed");
                started.elapsed()
            })
            .collect();
        took.sort();
        println!(
            "one renewal: median {:?}, 99th percentile {:?}, longest {:?}",
            took[1_000], took[1_980], took[1_999]
        );
    });
}

#[test]
fn imminent_deadline_does_not_open_filter() {
    in_network_namespace("imminent_deadline", || {
        let server = echo("127.0.0.1:0");
        let mut filter = attach_test_filter(server);
        filter.close().expect("close the filter");
        assert_eq!(filter.open_until(from_now(0)), Err(KernelLeaseError::TooLate));
        assert_eq!(filter.open_until(from_now(5)), Err(KernelLeaseError::TooLate));
        assert_closed(server);
    });
}
