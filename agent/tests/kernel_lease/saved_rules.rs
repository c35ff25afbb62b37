//! Tests what happens to pgctl's nftables tables when an administrator saves the firewall with `nft list ruleset`, and
//! loads the file at boot or while the agent runs.
//!
//! pgctl has two kinds of tables. A packet filter is unarmed (all traffic passes), open until a deadline, or closed. A
//! redirect table forwards ports after a major upgrade. The agent must remove the stale copies of both that a saved
//! file brings back. A fresh network namespace simulates a boot.

use crate::network::{Client, attach_test_filter, echo, from_now, in_network_namespace, table_id};
use crate::{assert_closed, assert_open};
use agent_fencing::clock;
use agent_fencing::kernel_lease::{
    PacketFilter, PacketFilterState, Redirect, Redirects, TableId, remove_saved_copies,
};
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use test_support::wait_until;

/// The administrator's own firewall rules, which pgctl must leave intact.
const OWN_RULES: &str =
    "table inet mine { chain input { type filter hook input priority 0; tcp dport 2222 drop; }; }\n";

/// Runs a shell command with `input` as its standard input. Unlike `run`, it accepts a failure.
fn shell(command: &str, input: &str) -> Output {
    let mut child = Command::new("sh")
        .args(["-ec", command])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("sh starts");
    let stdin = child.stdin.take();
    stdin
        .expect("a pipe")
        .write_all(input.as_bytes())
        .expect("written");
    child.wait_with_output().expect("sh exits")
}

#[track_caller]
fn run(command: &str, input: &str) -> String {
    let output = shell(command, input);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {errors}\n{input}");
    String::from_utf8(output.stdout).expect("text")
}

#[track_caller]
fn load(rules: &str) {
    run("nft -f -", rules);
}

/// Returns the ruleset as a kernel before 6.9 would list it, where no table has an owner. With an owner, nft 1.0.6
/// loads a table that disappears when nft exits.
fn saved_without_owner() -> String {
    run("nft list ruleset | sed -E '/^\\tflags /d; s/ # progname.*//'", "")
}

fn has_table(name: &str) -> bool {
    run("nft list tables", "").contains(name)
}

fn address(text: &str) -> SocketAddr {
    text.parse().expect("an address")
}

/// Redirects `from` to the port `to`, in the redirect table of the agent whose state directory is `state_dir`.
fn redirect(state_dir: &str, from: SocketAddr, to: u16) {
    let table = Redirects::for_agent(Path::new(state_dir));
    table
        .set(&[Redirect {
            from,
            to,
            control_group: None,
        }])
        .expect("redirected");
}

#[test]
fn every_table_can_be_listed_and_loaded() {
    in_network_namespace("every_table_can_be_listed", || {
        load(OWN_RULES);
        let mut filters = Vec::new();
        for listen in ["10.0.0.1:5432", "0.0.0.0:5432", "[fd00::1]:5432", "[::]:5432"] {
            // The address also serves as the state directory, so that each address gets its own table.
            redirect(listen, address(listen), 5433);
            // Create a filter in every state. Renewals alternate between two timers, hence `turn-a` and `turn-b`.
            for state in ["unarmed", "closed", "turn-a", "turn-b", "suspended", "expired"] {
                let table = TableId::new(address(listen), &Path::new(listen).join(state));
                let mut filter = PacketFilter::attach(table, Box::new(clock::read)).expect("a table");
                let minute = || from_now(60_000);
                match state {
                    "unarmed" => Ok(()),
                    "closed" => filter.close(),
                    "turn-a" => filter.open_until(minute()),
                    "turn-b" => filter.open_until(minute()).and(filter.open_until(minute())),
                    "suspended" => filter.close().and(filter.keep_connections(minute())),
                    _ => filter.open_until(from_now(1_000)),
                }
                .expect(state);
                filters.push(filter);
            }
        }
        // The timers of the "expired" filters last a little under a second, so nft lists them with a timeout of 8xx ms.
        wait_until("the short timers expire", || {
            !run("nft list ruleset", "").contains("timeout 8")
        });
        // Every style of listing must load after a boot.
        for options in ["", "--stateless", "--numeric", "--handle"] {
            let saved = run(&format!("nft {options} list ruleset"), "");
            in_network_namespace("boot", || {
                load(&saved);
                assert!(has_table("mine"));
            });
        }
        // The loaded rules must equal the original ones. The comparison ignores table owners, blank lines, and the
        // protocol test that nft adds because a TCP reset implies it.
        let saved = saved_without_owner();
        let normalize = r"sed -E '/^\tflags /d; /^$/d; s/ # progname.*//; s/meta l4proto tcp //'";
        let rules = || run(&format!("nft --stateless --terse list ruleset | {normalize}"), "");
        let original = rules();
        // Each of the four addresses has six filters and one redirect table.
        assert_eq!(original.matches("table inet pgctl_").count(), 28);
        in_network_namespace("boot", || {
            load(&saved);
            assert_eq!(rules(), original);
        });
    });
}

#[test]
fn copies_loaded_at_boot_neither_block_nor_redirect() {
    in_network_namespace("copies_loaded_at_boot", || {
        let server = address("127.0.0.1:5432");
        load(OWN_RULES);
        // No agent uses these two names after the boot, as after a major upgrade.
        redirect("/var/lib/pgctl/18", server, 5433);
        let former = TableId::new(server, Path::new("/var/lib/former"));
        let mut filters = [
            attach_test_filter(server),
            PacketFilter::attach(former, Box::new(clock::read)).expect("a table"),
        ];
        for filter in &mut filters {
            filter.close().expect("closed");
        }
        let saved = saved_without_owner();
        in_network_namespace("boot", || {
            load(&saved);
            echo("127.0.0.1:5432");
            assert_closed(server);

            remove_saved_copies().expect("a thread");
            assert_eq!(run("nft list tables", ""), "table inet mine\n");
            let mut filter = attach_test_filter(server);
            assert_eq!(filter.state(), PacketFilterState::Unarmed);
            assert_open(server);
            filter.close().expect("closed");
            assert_closed(server);
        });
    });
}

#[test]
fn copies_loaded_later_are_removed_and_originals_stay() {
    // A saved file may or may not start by flushing the ruleset.
    for flush in ["flush ruleset\n", ""] {
        in_network_namespace("copies_loaded_later", || {
            let (server, new_server) = (echo("127.0.0.1:5432"), echo("127.0.0.1:5433"));
            // Saved on a primary during an upgrade. The node is now a standby, and its ports are redirected elsewhere.
            attach_test_filter(server).close().expect("closed");
            redirect("/var/lib/pgctl", server, 1);
            let saved = saved_without_owner();
            attach_test_filter(server).disarm().expect("disarmed");
            if flush.is_empty() {
                run(&format!("nft delete table inet {}", table_id(server).table()), "");
            }
            redirect("/var/lib/pgctl", address("127.0.0.1:5431"), 5433);
            remove_saved_copies().expect("start the thread that keeps removing copies");
            // Without a flush, the stale redirect is merged into the original table.
            load(&format!("{flush}{saved}"));
            // Add tables that must stay: two of other agents, one of which has exited, and one of an earlier pgctl
            // release.
            redirect("/other", address("127.0.0.1:6432"), new_server.port());
            attach_test_filter(address("127.0.0.1:7432"))
                .close()
                .expect("closed");
            load("table inet pgctl_8432_00000000 { chain requests { counter comment \"released\"; }; }\n");
            // Load one more copy as a marker: once it is gone, the background thread has checked everything above.
            let copy = "table inet pgctl_last { chain saved_copy_check { accept comment \"copy\"; }; }\n";
            load(copy);
            wait_until("the copies are removed", || !has_table("pgctl_last"));
            assert_open(server);
            assert_open(address("127.0.0.1:6432"));
            // Only the three tables that must stay are left.
            assert_eq!(run("nft list tables", "").lines().count(), 3);
        });
    }
}

#[test]
fn the_documented_command_saves_rules_that_reload_while_the_agent_runs() {
    let manual = include_str!("../../../docs/fencing.md");
    let line = manual.lines().find(|line| line.contains("nft list ruleset |"));
    let (command, _) = line.and_then(|line| line.split_once(" > ")).expect("the command");
    in_network_namespace("the_documented_command", || {
        let server = echo("127.0.0.1:5432");
        load(OWN_RULES);
        let expected = run("nft list ruleset", "");
        let mut filter = attach_test_filter(server);
        filter.open_until(from_now(60_000)).expect("open");
        redirect("/var/lib/pgctl", address("127.0.0.1:5431"), 5432);
        let mut client = Client::connect(server).expect("accepted");
        let saved = run(command, "");
        assert_eq!(saved, format!("flush ruleset\n{expected}"));

        if filter.is_protected() {
            // The kernel rejects a file that names an owned table, and changes nothing.
            let complete = format!("flush ruleset\n{}", run("nft list ruleset", ""));
            assert!(!shell("nft -f -", &complete).status.success());
            assert!(has_table("mine") && has_table("pgctl_forward"));
        }
        load(&saved);
        assert!(has_table("mine"));
        assert_eq!(
            client.round_trip("reloaded").expect("still connected"),
            "reloaded"
        );
    });
}

/// The table can come from an earlier pgctl release, whose rules nft 1.0.6 cannot load, or be a copy from another node.
#[test]
fn an_agent_replaces_the_rules_of_the_table_that_it_takes_over() {
    in_network_namespace("an_agent_replaces_the_rules", || {
        let server = echo("127.0.0.1:5432");
        let rules = || run("nft --stateless --terse list ruleset", "");
        let mut first = attach_test_filter(server);
        let expected = rules();
        first.open_until(from_now(60_000)).expect("open");
        drop(first);
        let mut client = Client::connect(server).expect("accepted");
        // Replace the table's rules with different ones. The next agent must restore its own and keep the lease.
        let table = table_id(server).table().to_owned();
        load(&format!(
            "flush chain inet {table} input\nflush chain inet {table} saved_copy_check\n\
             add rule inet {table} input ip daddr 127.0.0.2 tcp dport 5432 jump requests\n"
        ));

        let mut second = attach_test_filter(server);
        assert_eq!(
            second.state(),
            PacketFilterState::Armed {
                has_active_timer: true
            }
        );
        assert_eq!(rules(), expected);
        assert_eq!(client.round_trip("kept").expect("still connected"), "kept");
        second.close().expect("closed");
        assert_closed(server);
    });
}
