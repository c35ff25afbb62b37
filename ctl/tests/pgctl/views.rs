//! Tests the views on a small terminal, and completion in a real shell.

use crate::agent::*;
use proto::control::{Event, Problem, Safety};
use std::path::Path;
use std::process::Command;

const PGCTL: &str = env!("CARGO_BIN_EXE_pgctl");

/// Starts an agent whose cluster has long notes, and more problems and events than a screen has rows.
fn troubled() -> RunningAgent {
    let mut cluster = cluster();
    for member in &mut cluster.members {
        member.peer = unused_address().to_string();
        member.postgres = format!("{}.database.production.example:5432", member.name);
        member.trouble = "could not write to a file ".repeat(8) + "END-OF-NOTE";
    }
    let problem = |number| Problem {
        summary: format!("problem {number} ") + &"with a long summary ".repeat(6),
        ..Problem::default()
    };
    cluster.safety = Some(Safety {
        problems: (0..30).map(problem).collect(),
        ..Safety::default()
    });
    let event = |number: u64| Event {
        number,
        at_unix_ms: number * 86_400_000,
        kind: "pgbouncer-goes-on".to_owned(),
        text: format!("event {number} ") + &"with a long text ".repeat(9),
    };
    scripted(Script {
        cluster,
        events: (5..40).map(event).collect(),
        ..Script::default()
    })
}

/// Runs a shell script in which `pgctl` is the tested binary, and returns its standard output.
fn shell(agent: &RunningAgent, program: &str, arguments: &[&str]) -> String {
    let directory = Path::new(PGCTL).parent().expect("a directory").display();
    let output = Command::new(program)
        .args(arguments)
        .env_clear()
        .env("PATH", format!("{directory}:/usr/bin:/bin"))
        .env("PGCTL_ENDPOINT", agent.address.to_string())
        .output()
        .expect("could not run the shell");
    assert_eq!(code(&output), 0, "{}{}", out(&output), err(&output));
    out(&output).replace('\r', "")
}

fn on_terminal(agent: &RunningAgent, command: &str) -> String {
    let command = format!("stty cols 80 rows 24; pgctl {command}");
    shell(agent, "script", &["-qec", &command, "/dev/null"])
}

#[test]
fn every_view_fits_80_columns_and_keeps_its_content() {
    let agent = troubled();
    for (command, expected) in [
        ("status", "problem 29"),
        ("status", "END-OF-NOTE"),
        ("list", "END-OF-NOTE"),
        ("explain", "start n2 or n3"),
        ("events", "PgBouncer resumed"),
        ("history --proof --steps", "350 ms"),
        ("history", "timeline "),
        ("top --once", "problem 0"),
    ] {
        let text = on_terminal(&agent, command);
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        assert!(text.contains(expected), "{command}:\n{text}");
    }
    let top = on_terminal(&agent, "top --once");
    assert!(top.lines().count() < 24 && top.starts_with("demo: "), "{top}");
}

#[test]
fn piped_output_keeps_each_fact_on_one_line() {
    let agent = troubled();
    let list = out(&pgctl(&[agent.address], &["list"]));
    let row = list.lines().find(|line| line.starts_with("n2"));
    assert!(row.is_some_and(|row| row.contains("END-OF-NOTE")), "{list}");
    assert!(out(&pgctl(&[agent.address], &["events"])).contains("pgbouncer-goes-on"));
}

#[test]
fn events_since_selects_by_time_and_warns_about_discarded_events() {
    let agent = troubled();
    let since = |time| pgctl(&[agent.address], &["events", "--since", time]);
    let late = since("1970-02-08 00:00+00");
    assert_eq!((out(&late).lines().count(), err(&late).as_str()), (2, ""));
    assert!(err(&since("1970-01-02 00:00+00")).contains("no longer kept"));
    assert_eq!(out(&since("1h")), "");
    assert_eq!(code(&since("yesterday")), 2);
}

#[test]
fn config_get_prints_only_the_value_or_fails() {
    let agent = troubled();
    let get = |key| pgctl(&[agent.address], &["config", "get", key]);
    assert_eq!(out(&get("sync_standbys")), "1\n");
    for key in ["sync_standby", "postgres.work_mem"] {
        assert_eq!((code(&get(key)), out(&get(key)).as_str()), (1, ""));
    }
}

#[test]
fn help_lists_the_common_commands_unless_all_are_requested() {
    let lists = |arguments: &[&str]| out(&pgctl(&[], arguments)).contains("\n  topology ");
    assert_eq!((lists(&["--help"]), lists(&["help", "--all"])), (false, true));
}

#[test]
fn bash_completes_commands_nodes_and_settings() {
    let agent = troubled();
    let complete = |words: &str| {
        let script = format!(
            "source <(pgctl completions bash); COMP_WORDS=(pgctl {words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
             $(complete -p pgctl | sed 's/.*-F //; s/ .*//') pgctl \"${{COMP_WORDS[-1]}}\" 2>/dev/null
             echo \"${{COMPREPLY[@]}}\""
        );
        shell(&agent, "bash", &["-c", &script])
    };
    assert_eq!(complete("switcho"), "switchover\n");
    assert_eq!(complete("switchover --to n"), "n1 n2\n");
    assert_eq!(complete("member remove n"), "n1 n2\n");
    assert_eq!(complete("config set sync_mo"), "sync_mode=\n");
    assert!(!complete("config set sync_mode = ''").contains('='));
    let elsewhere = format!("-e {} switchover --to n", unused_address());
    assert_eq!(complete(&elsewhere), "\n");
}

#[test]
fn a_report_names_what_an_older_agent_cannot_supply() {
    let agent = troubled();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("report.tar.gz").display().to_string();
    let report = |endpoint| pgctl(&[endpoint], &["report", "--file", &file, "--timeout", "1"]);
    assert_eq!(code(&report(unused_address())), 4);
    let written = report(agent.address);
    assert_eq!(code(&written), 0, "{}", err(&written));
    let content = shell(&agent, "tar", &["-xzOf", &file]);
    for expected in [
        "Missing: the configuration and logs",
        "Missing: node \"n2\"",
        "event 39",
    ] {
        assert!(content.contains(expected), "{expected}:\n{content}");
    }
    assert_eq!(code(&report(agent.address)), 1, "an existing file must be kept");
}
