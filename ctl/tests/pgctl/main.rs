//! Runs the `pgctl` binary against scripted agents, and checks its output and exit codes.
//!
//! The helpers are in `agent`: `scripted` starts a mock agent, `cluster` describes a healthy cluster with the primary
//! `n1` and the standby `n2`, and `code`, `out` and `err` return the exit code, standard output and standard error.

mod agent;
mod lint;
mod options;
mod ownership;
mod reinit;
mod repositories;
mod views;

use agent::*;
use proto::control::{Cluster, Event, FailoverRisk};
use std::collections::VecDeque;
use std::net::TcpListener;
use std::process::Command;
use tonic::Code;

#[test]
fn list_prints_table_or_json() {
    let running = scripted(Script {
        cluster: cluster(),
        ..Script::default()
    });
    let table = pgctl(&[running.address], &["list"]);
    let text = out(&table);
    assert_eq!(code(&table), 0, "{}", err(&table));
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(
        lines[0],
        "demo: primary n1 (epoch 5), writable, synchronous standbys: ANY 1 (n2)"
    );
    assert!(lines[1].starts_with("NODE"), "{text}");
    assert!(
        lines[3].starts_with("n2") && lines[3].contains("streaming") && lines[3].contains("2.0 kB"),
        "{text}"
    );
    let document = json(&pgctl(&[running.address], &["list", "-o", "json"]));
    assert_eq!(document["members"][1]["lag_bytes"], 2048);
    assert_eq!(document["members"][0]["lsn"], serde_json::Value::Null);
}

#[test]
fn read_commands_support_table_and_json() {
    let event = |number| Event {
        number,
        at_unix_ms: 1,
        kind: "note".to_owned(),
        text: format!("event {number}"),
    };
    let script = Script {
        cluster: cluster(),
        events: vec![event(1), event(2), event(3)],
        ..Script::default()
    };
    let running = scripted(script);
    for (args, expected) in [
        (vec!["topology"], "└─ n2"),
        (vec!["status"], "2 of 2 reporting"),
        (vec!["status"], "guard on, kernel lease on, watchdog off"),
        (vec!["status"], "no kernel lease (give the agent CAP_NET_ADMIN)"),
        (vec!["status", "--check"], "demo"),
        (vec!["explain"], "start n2 or n3"),
        (vec!["explain", "--shut"], "BLOCKED"),
        (vec!["history"], "350 ms"),
        (
            vec!["history", "--last", "1", "--proof"],
            "2024-03-01 00:00:00 UTC",
        ),
        (vec!["events", "--last", "2"], "event 2"),
        (vec!["config", "show"], "version 7"),
        (vec!["config", "check"], ""),
        (vec!["member", "list"], "n2:7432"),
        (
            vec!["dsn"],
            "host=n1,n2 port=5432,5432 target_session_attrs=read-write",
        ),
        (vec!["version"], "n1"),
    ] {
        let table = pgctl(&[running.address], &args);
        assert_eq!(code(&table), 0, "{args:?}: {}", err(&table));
        assert!(out(&table).contains(expected), "{args:?}: {}", out(&table));
        let document = pgctl(&[running.address], &[args.as_slice(), &["-o", "json"]].concat());
        assert_eq!(code(&document), 0, "{args:?}: {}", err(&document));
        // `events` prints one JSON document per line. The other commands print a single document.
        for line in if args[0] == "events" {
            out(&document)
        } else {
            json(&document).to_string()
        }
        .lines()
        {
            serde_json::from_str::<serde_json::Value>(line)
                .unwrap_or_else(|error| panic!("{args:?}: {error}: {line}"));
        }
    }
    assert!(!out(&pgctl(&[running.address], &["events", "--last", "2"])).contains("event 1"));
}

#[test]
fn status_check_fails_if_cluster_is_not_writable() {
    let running = scripted(Script {
        cluster: Cluster {
            writable: false,
            ..cluster()
        },
        ..Script::default()
    });
    assert_eq!(code(&pgctl(&[running.address], &["status"])), 0);
    assert_eq!(code(&pgctl(&[running.address], &["status", "--check"])), 1);
}

#[test]
fn switchover_prints_stages_to_stderr_and_result_to_stdout() {
    let streams = VecDeque::from([vec![
        stage("preparing", None),
        stage("stopping", None),
        stage("done", Some(true)),
    ]]);
    let running = scripted(Script {
        cluster: cluster(),
        streams,
        ..Script::default()
    });
    let output = pgctl(&[running.address], &["switchover", "--to", "n2", "--yes"]);
    assert_eq!(code(&output), 0, "{}", err(&output));
    assert!(
        err(&output).contains("preparing") && err(&output).contains("stopping"),
        "{}",
        err(&output)
    );
    assert_eq!(out(&output), "it is done (120 ms)\n");
}

#[test]
fn aborted_switchover_exits_with_1() {
    let streams = VecDeque::from([vec![stage("preparing", None), stage("failed", Some(false))]]);
    let running = scripted(Script {
        cluster: cluster(),
        streams,
        ..Script::default()
    });
    let output = pgctl(&[running.address], &["switchover", "--yes", "-o", "json"]);
    assert_eq!(code(&output), 1);
    assert_eq!(json(&output)["outcome"]["succeeded"], false);
}

#[test]
fn switchover_continues_on_another_agent_with_same_request_id() {
    // The first agent's stream ends without an outcome, as after a broken connection.
    let failing = scripted(Script {
        cluster: cluster(),
        streams: VecDeque::from([vec![stage("preparing", None)]]),
        ..Script::default()
    });
    let finishing = scripted(Script {
        cluster: cluster(),
        streams: VecDeque::from([vec![stage("done", Some(true))]]),
        ..Script::default()
    });
    let output = pgctl(&[failing.address, finishing.address], &["switchover", "--yes"]);
    assert_eq!(code(&output), 0, "{}", err(&output));
    let requests = |running: &RunningAgent| {
        running
            .agent
            .script
            .lock()
            .expect("the script lock is poisoned")
            .requests
            .clone()
    };
    assert_eq!(requests(&failing), requests(&finishing));
}

#[test]
fn switchover_requires_confirmation() {
    let running = scripted(Script {
        cluster: cluster(),
        ..Script::default()
    });
    let output = pgctl(&[running.address], &["switchover"]);
    assert_eq!(code(&output), 2);
    assert!(err(&output).contains("--yes"), "{}", err(&output));
    assert!(
        running
            .agent
            .script
            .lock()
            .expect("the script lock is poisoned")
            .requests
            .is_empty()
    );
}

#[test]
fn failover_shows_risk_and_requires_accepting_data_loss() {
    let risk = FailoverRisk {
        to: "n2".to_owned(),
        bytes_at_risk: Some(4096),
        span_at_risk_ms: Some(2_500),
        target_ready: true,
        ..FailoverRisk::default()
    };
    let streams = VecDeque::from([vec![stage("ordered", None), stage("done", Some(true))]]);
    let running = scripted(Script {
        cluster: cluster(),
        risk,
        streams,
        ..Script::default()
    });
    // Without `--accept-data-loss`, the command shows the risk and sends no failover request.
    let refused = pgctl(&[running.address], &["failover", "--to", "n2", "--yes"]);
    assert_eq!(code(&refused), 1);
    assert!(
        err(&refused).contains("4.0 kB") && err(&refused).contains("2.5 s"),
        "{}",
        err(&refused)
    );
    assert!(
        running
            .agent
            .script
            .lock()
            .expect("the script lock is poisoned")
            .requests
            .is_empty()
    );
    let preview = json(&pgctl(
        &[running.address],
        &["failover", "--to", "n2", "--preview", "-o", "json"],
    ));
    assert_eq!(preview["bytes_at_risk"], 4096);
    let done = pgctl(
        &[running.address],
        &["failover", "--to", "n2", "--accept-data-loss", "--yes"],
    );
    assert_eq!(code(&done), 0, "{}", err(&done));
}

#[test]
fn write_commands_report_their_result() {
    let running = scripted(Script {
        cluster: cluster(),
        ..Script::default()
    });
    for (args, expected) in [
        (vec!["pause", "--reason", "work"], "paused"),
        (vec!["resume"], "resumed"),
        (vec!["config", "set", "sync_standbys=2"], "version 8"),
        (
            vec!["member", "add", "n4", "--peer", "n4:7432", "--tag", "zone=a"],
            "ID 4",
        ),
        (vec!["member", "maintenance", "n2", "on"], "n2 is in maintenance"),
        (vec!["member", "remove", "n2", "--yes"], "\"n2\" removed"),
        (vec!["fence", "n2", "--yes"], "n2 is fenced"),
        (
            vec!["fence", "n1", "--yes", "--yes-fence-primary"],
            "n1 is fenced",
        ),
        (vec!["fence", "confirm", "n1", "--yes"], "n1 is off"),
        (vec!["unfence", "n2"], "n2 is unfenced"),
    ] {
        let output = pgctl(&[running.address], &args);
        assert_eq!(code(&output), 0, "{args:?}: {}", err(&output));
        assert!(out(&output).contains(expected), "{args:?}: {}", out(&output));
        let document = pgctl(&[running.address], &[args.as_slice(), &["-o", "json"]].concat());
        assert!(json(&document).is_object());
    }
}

#[test]
fn rejection_exits_with_1_and_prints_hint() {
    let status = refusal(
        Code::FailedPrecondition,
        "holder-stays",
        "n1 is the primary",
        "pgctl switchover first – please",
    );
    let running = scripted(Script {
        refusal: Some(status),
        ..Script::default()
    });
    let output = pgctl(&[running.address], &["member", "remove", "n1", "--yes"]);
    assert_eq!(code(&output), 1);
    assert_eq!(
        err(&output),
        "pgctl: n1 is the primary\n  next: pgctl switchover first – please\n"
    );
}

#[test]
fn unknown_outcome_exits_with_3() {
    let status = refusal(
        Code::Unknown,
        "outcome-unknown",
        "the answer did not come",
        "look",
    );
    let running = scripted(Script {
        refusal: Some(status),
        ..Script::default()
    });
    assert_eq!(code(&pgctl(&[running.address], &["pause"])), 3);
}

#[test]
fn skips_unreachable_and_partitioned_agents() {
    let status = refusal(
        Code::Unavailable,
        "no-raft-leader",
        "no Raft leader within 10000 ms",
        "start the others",
    );
    let partitioned = scripted(Script {
        refusal: Some(status),
        ..Script::default()
    });
    let healthy = scripted(Script {
        cluster: cluster(),
        ..Script::default()
    });
    let output = pgctl(
        &[unused_address(), partitioned.address, healthy.address],
        &["pause"],
    );
    assert_eq!(code(&output), 0, "{}", err(&output));
    let output = pgctl(&[unused_address(), partitioned.address], &["pause"]);
    assert_eq!(code(&output), 1);
    assert!(err(&output).contains("no Raft leader"), "{}", err(&output));
}

#[test]
fn waits_for_an_agent_that_is_starting_up() {
    let starting = scripted(Script {
        cluster: cluster(),
        status_errors: vec![tonic::Status::unavailable("this agent is starting up"); 3],
        ..Script::default()
    });
    let output = pgctl(&[starting.address], &["list"]);
    assert_eq!(code(&output), 0, "{}", err(&output));
}

#[test]
fn unreachable_agents_exit_with_4_and_are_listed() {
    let (first, second) = (unused_address(), unused_address());
    let output = pgctl(&[first, second], &["list"]);
    assert_eq!(code(&output), 4);
    assert!(
        err(&output).contains(&first.to_string()) && err(&output).contains(&second.to_string()),
        "{}",
        err(&output)
    );
    assert_eq!(code(&pgctl(&[first], &["switchover", "--yes"])), 4);
}

#[test]
fn hanging_agent_makes_write_outcome_unknown() {
    // The kernel accepts connections on this socket, but nothing ever responds.
    let listener = TcpListener::bind("127.0.0.1:0").expect("could not bind a port");
    let address = listener.local_addr().expect("could not get the local address");
    let read = pgctl(&[address], &["list", "--timeout", "0.3"]);
    assert_eq!(code(&read), 4, "{}", err(&read));
    let written = pgctl(&[address], &["pause", "--timeout", "0.3"]);
    assert_eq!(code(&written), 3, "{}", err(&written));
}

#[test]
fn invalid_command_line_exits_with_2() {
    for args in [
        vec!["lst"],
        vec!["failover"],
        vec!["list", "-o", "xml"],
        vec!["config", "set", "sync_standbys"],
        vec!["config", "check", "--profile", "fast"],
        vec!["list", "--endpoint", "http://n1"],
        vec!["start"],
        vec!["-D", "/data", "stop"],
    ] {
        let output = pgctl(&[unused_address()], &args);
        assert_eq!(code(&output), 2, "{args:?}: {}", err(&output));
    }
    assert!(
        err(&pgctl(&[unused_address()], &["restart", "-m", "fast"])).contains("without pg_ctl's options")
    );
}

#[test]
fn offline_commands_need_no_agent() {
    let check = pgctl(&[unused_address()], &["config", "check", "--profile", "lan-fast"]);
    assert_eq!(code(&check), 0, "{}", err(&check));
    assert!(
        out(&check).starts_with("passed") && !out(&check).contains("FAILED"),
        "{}",
        out(&check)
    );
    let broken = pgctl(
        &[unused_address()],
        &[
            "config",
            "check",
            "--profile",
            "lan-fast",
            "timing.promise_ms=900",
        ],
    );
    assert_eq!(code(&broken), 1);
    assert!(out(&broken).contains("FAILED"), "{}", out(&broken));
    assert!(out(&pgctl(&[unused_address()], &["completions", "bash"])).contains("_pgctl"));
    assert_eq!(code(&pgctl(&[unused_address()], &["version", "--client"])), 0);
}

#[test]
fn every_command_has_help_with_examples() {
    let commands = [
        "list",
        "topology",
        "status",
        "switchover",
        "failover",
        "explain",
        "history",
        "events",
        "pause",
        "resume",
        "config",
        "member",
        "backup",
        "wal",
        "restore",
        "dsn",
        "context",
        "completions",
        "version",
    ];
    for command in commands {
        let output = pgctl(&[unused_address()], &[command, "--help"]);
        assert!(out(&output).contains("Examples:"), "{command}: {}", out(&output));
    }
    for (command, verb) in [
        ("config", "set"),
        ("config", "check"),
        ("member", "add"),
        ("member", "remove"),
        ("context", "set"),
        ("backup", "create"),
        ("backup", "list"),
        ("backup", "show"),
        ("wal", "status"),
        ("wal", "holes"),
        ("wal", "get"),
    ] {
        let output = pgctl(&[unused_address()], &[command, verb, "--help"]);
        assert!(
            out(&output).contains("Examples:"),
            "{command} {verb}: {}",
            out(&output)
        );
    }
}

#[test]
fn context_is_saved_shown_and_used() {
    let running = scripted(Script {
        cluster: cluster(),
        ..Script::default()
    });
    let dir = std::env::temp_dir().join(format!(
        "pgctl-test-{}-{}",
        std::process::id(),
        running.address.port()
    ));
    let pgctl = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgctl"));
        command
            .args(args)
            .env_clear()
            .env("XDG_CONFIG_HOME", &dir)
            .output()
            .expect("could not run pgctl")
    };
    // No context is saved yet.
    assert_eq!(code(&pgctl(&["context", "show"])), 1);
    let unreachable_address = unused_address().to_string();
    let set = pgctl(&[
        "context",
        "set",
        &unreachable_address,
        &running.address.to_string(),
    ]);
    assert_eq!(code(&set), 0, "{}", err(&set));
    assert!(out(&pgctl(&["context", "show"])).contains(&unreachable_address));
    let list = pgctl(&["list"]);
    assert_eq!(code(&list), 0, "{}", err(&list));
    // An invalid context file is a usage error.
    std::fs::write(dir.join("pgctl/context.toml"), "endpoint = 5").expect("could not write the context file");
    assert_eq!(code(&pgctl(&["list"])), 2);
    std::fs::remove_dir_all(&dir).expect("could not remove the directory");
}

#[test]
fn fence_test_reports_result_of_every_agent() {
    let test_result = |by: &str, power: &str, error: &str| proto::control::FenceTestResult {
        by: by.to_owned(),
        power: power.to_owned(),
        device: "fence_ipmilan".to_owned(),
        error: error.to_owned(),
        ..Default::default()
    };
    let running = scripted(Script {
        cluster: cluster(),
        fence_test: proto::control::FenceTest {
            node: "n2".to_owned(),
            results: vec![
                test_result("n1", "on", ""),
                test_result("n3", "", "no route to 10.0.9.2"),
            ],
            turned_off: None,
        },
        ..Script::default()
    });
    let table = pgctl(&[running.address], &["fence", "test", "n2"]);
    assert_eq!(
        code(&table),
        1,
        "the test should fail because n3 cannot reach the device"
    );
    assert!(out(&table).contains("no route to 10.0.9.2"), "{}", out(&table));
    assert!(err(&table).contains("n3 could not query"), "{}", err(&table));
    let document = json(&pgctl(&[running.address], &["fence", "test", "n2", "-o", "json"]));
    assert_eq!(document["results"][0]["power"], "on");
    let unconfirmed = pgctl(&[running.address], &["fence", "test", "n2", "--off"]);
    assert_eq!(code(&unconfirmed), 2, "--off should require confirmation");
    let without_node = pgctl(&[running.address], &["fence"]);
    assert_eq!(code(&without_node), 2);
}
