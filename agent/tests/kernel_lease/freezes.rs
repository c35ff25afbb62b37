//! Tests the kernel lease when the agent freezes or dies: no reply may leave the server after the last lease deadline.
//!
//! The kernel lease is a packet filter that passes the server's traffic only until a deadline, which the agent keeps
//! renewing. A `Renewer` is a process that does this in the agent's place. `Renewer::start` takes the length of the
//! lease and the pause between renewals, and `from_now` a delay, all in milliseconds.

use crate::network::{Client, attach_test_filter, echo, from_now, in_network_namespace, table_id};
use crate::renewer::Renewer;
use crate::{assert_closed, assert_open, error_kind};
use agent_core::time::ClockReading;
use agent_fencing::clock;
use agent_fencing::kernel_lease::{KernelLeaseError, PacketFilter, PacketFilterState};
use std::io::ErrorKind;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use test_support::wait_until;

#[test]
fn frozen_agent_blocks_replies_before_deadline() {
    in_network_namespace("frozen_agent", || {
        let server = echo("127.0.0.1:0");
        let renewer = Renewer::start(server, 1_000, 50);
        wait_until("the filter to open", || Client::ping(server).is_ok());
        let mut client = Client::connect(server).expect("open");
        for _ in 0..500 {
            client.round_trip("busy").expect("renewed");
        }
        renewer.freeze();
        let frozen_at = clock::read();
        let deadline = renewer.last_deadline();
        let first_rejected_at = loop {
            let before = clock::read();
            match client.round_trip("busy") {
                // The request was sent after `before`, so its reply is later too.
                Ok(_) => assert!(
                    !before.any_reached(deadline),
                    "a request sent after the deadline got a reply"
                ),
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
                    break before;
                }
            }
        };
        println!(
            "answers for {:?} after the agent froze, {:?} before its lease ended",
            first_rejected_at.since_longest(frozen_at),
            first_rejected_at.until_any(deadline)
        );
        assert!(!first_rejected_at.any_reached(deadline));
        wait_until("the deadline", || clock::read().all_reached(deadline));
        assert_closed(server);

        renewer.thaw();
        wait_until("the agent to notice that its lease has expired", || {
            renewer.has_expired()
        });
        assert_closed(server);
    });
}

/// The process may be stopped anywhere: between reading the clock and calling the kernel, between the messages that set
/// and activate the timer, or inside a call. A naive implementation that sets a relative timer and opens immediately
/// would admit clients again when it resumes.
#[test]
fn agent_resumed_mid_renewal_does_not_open_filter() {
    in_network_namespace("agent_resumed_mid_renewal", || {
        let server = echo("127.0.0.1:0");
        for round in 0..30_u64 {
            // Renew without a pause, so that the freeze nearly always interrupts a renewal.
            let renewer = Renewer::start(server, 80, 0);
            std::thread::sleep(Duration::from_micros(5_000 + 337 * round));
            renewer.freeze();
            // This also covers a deadline that the process has computed but not printed yet.
            let deadline = from_now(80);
            wait_until("the deadline", || clock::read().all_reached(deadline));
            renewer.thaw();
            while !renewer.has_expired() {
                assert_eq!(
                    error_kind(Client::ping(server)),
                    ErrorKind::ConnectionRefused,
                    "round {round}"
                );
            }
            for _ in 0..20 {
                assert_closed(server);
            }
        }
    });
}

/// Returns a clock that stalls its caller for longer than the lease after reading number `at`.
fn clock_stalling_after(at: u32) -> Box<dyn Fn() -> ClockReading + Send> {
    let readings = AtomicU32::new(0);
    Box::new(move || {
        let now = clock::read();
        if readings.fetch_add(1, Ordering::Relaxed) == at {
            std::thread::sleep(Duration::from_millis(400));
        }
        now
    })
}

#[test]
fn renewal_stalled_before_timer_is_rejected() {
    in_network_namespace("stall_before_timer", || {
        let server = echo("127.0.0.1:0");
        let mut filter = PacketFilter::attach(table_id(server), clock_stalling_after(0)).expect("a table");
        filter.close().expect("close the filter");
        assert_eq!(filter.open_until(from_now(300)), Err(KernelLeaseError::TooLate));
        assert_eq!(
            filter.state(),
            PacketFilterState::Armed {
                has_active_timer: false
            }
        );
        assert_closed(server);
    });
}

#[test]
fn renewal_stalled_before_activation_has_expired() {
    in_network_namespace("stall_before_activation", || {
        let server = echo("127.0.0.1:0");
        let mut filter = PacketFilter::attach(table_id(server), clock_stalling_after(1)).expect("a table");
        filter.close().expect("close the filter");
        filter
            .open_until(from_now(300))
            .expect("a stall after the last clock reading is undetectable");
        assert_closed(server);
        // The filter still works afterward.
        filter.open_until(from_now(60_000)).expect("a new lease");
        assert_open(server);
    });
}

#[test]
fn new_agent_adopts_open_filter_without_disruption() {
    in_network_namespace("a_new_agent_takes_over", || {
        let server = echo("127.0.0.1:0");
        let mut old = Renewer::start(server, 60_000, 50);
        wait_until("the filter to open", || Client::ping(server).is_ok());
        let mut client = Client::connect(server).expect("open");

        let attach_error = PacketFilter::attach(table_id(server), Box::new(clock::read)).err();

        old.terminate();
        assert_eq!(client.round_trip("no agent").expect("the timer runs"), "no agent");
        let mut new = attach_test_filter(server);
        assert_eq!(
            new.state(),
            PacketFilterState::Armed {
                has_active_timer: true
            }
        );
        if new.is_protected() {
            assert!(
                matches!(attach_error, Some(KernelLeaseError::OwnedByOther { .. })),
                "{attach_error:?}"
            );
        }
        for _ in 0..5 {
            new.open_until(from_now(60_000)).expect("renewed");
            assert_eq!(
                client.round_trip("a new agent").expect("undisturbed"),
                "a new agent"
            );
        }
        new.close().expect("close the filter");
        assert_eq!(error_kind(client.round_trip("over")), ErrorKind::ConnectionReset);
    });
}

#[test]
fn dead_agents_filter_closes_and_stays_armed() {
    in_network_namespace("dead_agent", || {
        let server = echo("127.0.0.1:0");
        let mut old = Renewer::start(server, 300, 20);
        wait_until("the filter to open", || Client::ping(server).is_ok());
        old.terminate();
        let deadline = old.last_deadline();
        wait_until("the deadline", || clock::read().all_reached(deadline));
        assert_closed(server);
        let mut new = attach_test_filter(server);
        assert_closed(server);
        new.disarm().expect("the server was started as a standby");
        assert_open(server);
    });
}
