//! Tests the setup of the kernel lease, from the configured policy to the filter's worker thread.
//!
//! The kernel lease is a packet filter that is unarmed (all traffic passes, as on a standby), open until a deadline, or
//! closed. Each request for a state names an epoch, the numbered period of one primary.

use crate::network::{Client, attach_test_filter, echo, from_now, in_network_namespace, table_id};
use crate::{assert_closed, assert_open, error_kind};
use agent_config::FencePolicy;
use agent_core::ids::Epoch;
use agent_core::view::FenceLayerState;
use agent_fencing::clock;
use agent_fencing::kernel_lease::{
    FilterState, FilterStatus, KernelLease, KernelLeaseError, KernelLeaseSetup, probe,
};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::process::Command;

fn started(server: SocketAddr) -> KernelLease {
    let setup = KernelLeaseSetup::start(FencePolicy::Required, table_id(server), clock::read);
    let setup = setup.expect("nf_tables is usable in a private network namespace");
    setup
        .handle()
        .expect("a required kernel lease is enabled")
        .clone()
}

fn request_state(lease: &KernelLease, epoch: u64, desired: FilterState) -> FilterStatus {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .expect("a runtime");
    runtime.block_on(lease.wait_until_applied(lease.request_state(Epoch(epoch), desired)))
}

#[test]
fn worker_applies_requested_states() {
    in_network_namespace("worker_applies_states", || {
        let server = echo("127.0.0.1:0");
        let lease = started(server);
        assert_eq!(lease.status().state, FilterState::Unarmed);
        assert_open(server);

        let until = FilterState::OpenUntil(from_now(60_000));
        let status = request_state(&lease, 1, until);
        assert_eq!(
            (status.state, status.last_error, status.renewals),
            (until, None, 1)
        );
        let mut client = Client::connect(server).expect("open");

        assert_eq!(
            request_state(&lease, 1, FilterState::Closed).state,
            FilterState::Closed
        );
        assert_eq!(error_kind(client.round_trip("over")), ErrorKind::ConnectionReset);
        assert_closed(server);

        // A renewal that misses its own deadline is abandoned, and the caller does not wait forever.
        let late = request_state(&lease, 1, FilterState::OpenUntil(from_now(0)));
        assert_eq!(
            (late.state, late.last_error),
            (FilterState::Closed, Some(KernelLeaseError::TooLate))
        );
        assert_closed(server);

        assert_eq!(request_state(&lease, 1, FilterState::Unarmed).last_error, None);
        assert_open(server);

        // The node is now the primary of epoch 2. A repeated fence receipt (confirmation that the server stopped) for
        // epoch 1 must not disarm its filter.
        assert_eq!(
            request_state(&lease, 2, FilterState::Closed).state,
            FilterState::Closed
        );
        assert_eq!(
            request_state(&lease, 1, FilterState::Unarmed).state,
            FilterState::Closed
        );
        assert_closed(server);
    });
}

#[test]
fn policy_off_removes_leftover_filter() {
    in_network_namespace("switched_off", || {
        let server = echo("127.0.0.1:0");
        attach_test_filter(server).close().expect("close the filter");
        assert_closed(server);
        let setup = KernelLeaseSetup::start(FencePolicy::Off, table_id(server), clock::read).expect("off");
        assert!(setup.handle().is_none());
        assert_eq!(setup.report().state, FenceLayerState::Off);
        assert_open(server);
    });
}

#[test]
fn probe_leaves_no_table_and_blocks_nothing() {
    in_network_namespace("probe_leaves_no_table", || {
        let server = echo("127.0.0.1:0");
        let mut client = Client::connect(server).expect("connect without a filter");
        probe(&table_id(server), Box::new(clock::read))
            .expect("nf_tables is usable in a private network namespace");
        assert_eq!(client.round_trip("one").expect("an answer"), "one");
        let tables = Command::new("nft")
            .args(["list", "tables"])
            .output()
            .expect("nft");
        assert_eq!(String::from_utf8_lossy(&tables.stdout), "");
    });
}

#[test]
#[ignore = "a process that another test starts"]
fn process_without_the_capability() {
    let server = SocketAddr::from(([127, 0, 0, 1], 5432));
    let start = |policy| KernelLeaseSetup::start(policy, table_id(server), clock::read);
    let automatic =
        start(FencePolicy::Automatic).expect("the automatic policy tolerates a missing capability");
    assert!(
        matches!(
            automatic,
            KernelLeaseSetup::Missing(KernelLeaseError::NotPermitted)
        ),
        "{:?}",
        automatic.report()
    );
    assert_eq!(automatic.report().state, FenceLayerState::Missing);
    let required = start(FencePolicy::Required)
        .err()
        .expect("the required policy must fail without the capability");
    assert!(required.to_string().contains("CAP_NET_ADMIN"), "{required}");
    assert!(matches!(start(FencePolicy::Off), Ok(KernelLeaseSetup::Off)));
}

#[test]
fn missing_capability_fails_only_if_required() {
    in_network_namespace("without_the_capability", || {
        let output = Command::new("setpriv")
            .args(["--bounding-set", "-net_admin", "--"])
            .arg(std::env::current_exe().expect("this test's program"))
            .args(["--exact", "setup::process_without_the_capability", "--ignored"])
            .output()
            .expect("setpriv of util-linux");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains("1 passed"), "{text}");
    });
}

#[test]
fn an_exiting_agent_leaves_only_an_armed_table() {
    in_network_namespace("an_exiting_agent", || {
        let server = echo("127.0.0.1:0");
        let lease = started(server);
        let has_table = || {
            let tables = Command::new("nft").args(["list", "tables"]).output();
            !tables.expect("nft").stdout.is_empty()
        };
        assert!(has_table());
        lease.prepare_for_exit();
        request_state(&lease, 0, FilterState::Unarmed);
        assert!(!has_table());

        assert_eq!(request_state(&lease, 1, FilterState::Closed).last_error, None);
        assert!(has_table());
        assert_closed(server);
    });
}
