//! Tests that applications and other tools see stock PostgreSQL, apart from the differences that the manual lists.
//!
//! Each test runs against real servers of every installed PostgreSQL version. `fixture.primary("n1", 2)` starts a
//! primary named n1 on timeline 2.

use crate::fixture::{Fixture, Node, TIMEOUT, conf, on_each_version};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pg_formats::TimelineId;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

const MANUAL: &str = include_str!("../../../docs/operations.md");
/// Reads `reset_val`, because `setting` is 0 for the TCP parameters on a Unix socket.
const SETTINGS: &str = "SELECT name, reset_val FROM pg_settings \
    WHERE (context <> 'internal' OR name = 'data_checksums') AND name NOT IN ('config_file', 'data_directory')";

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn settings(fixture: &Fixture, node: &Node) -> BTreeMap<String, String> {
    let mut psql = node.pg.programs().program_command(&fixture.bin_dir.join("psql"));
    psql.arg("-h").arg(&node.config.socket_dir);
    psql.arg(format!("--port={}", node.config.port));
    run(psql.args(["-U", "postgres", "-AtXc", SETTINGS]))
        .lines()
        .map(|line| line.split_once('|').unwrap())
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// The settings of a server that only `initdb` and `pg_ctl` have touched.
fn plain_settings(fixture: &Fixture) -> BTreeMap<String, String> {
    let mut node = fixture.node("plain");
    let node_dir = node.config.data_dir.parent().unwrap().to_owned();
    std::fs::set_permissions(&node_dir, std::fs::Permissions::from_mode(0o777)).unwrap();
    node.config.socket_dir = node_dir.clone();
    let program = |name: &str| {
        let mut command = node.pg.programs().program_command(&fixture.bin_dir.join(name));
        command.arg("-D").arg(&node.config.data_dir);
        command
    };
    run(program("initdb").args(["-N", "-Atrust", "-Upostgres", "--locale=C.UTF-8"]));
    let mut start = program("pg_ctl");
    start.arg("-l").arg(node_dir.join("log"));
    start
        .arg("-o")
        .arg(format!("-p {} -k {}", node.config.port, node_dir.display()));
    for (name, value) in &node.config.parameters {
        start.arg("-o").arg(format!("-c {name}={value}"));
    }
    run(start.arg("start"));
    let found = settings(fixture, &node);
    run(program("pg_ctl").args(["-m", "immediate", "stop"]));
    found
}

/// Returns whether a table in the manual has a row that names the parameter and gives a reason in its third column.
fn has_documented_reason(name: &str) -> bool {
    MANUAL.lines().any(|line| {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        matches!(cells[..], ["", names, _, reason, ""] if names.contains(&format!("`{name}`")) && !reason.is_empty())
    })
}

#[test]
fn the_manual_explains_every_difference_from_a_plain_server() {
    on_each_version(|fixture| async move {
        let plain = plain_settings(&fixture);
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        let (primary, standby) = (settings(&fixture, &primary), settings(&fixture, &standby));
        let unexplained: Vec<_> = primary
            .iter()
            .chain(&standby)
            .filter(|(name, value)| plain.get(*name) != Some(*value) && !has_documented_reason(name))
            .collect();
        assert!(unexplained.is_empty(), "missing from the manual: {unexplained:?}");
        for name in ["wal_sender_timeout", "wal_receiver_timeout", "tcp_user_timeout"] {
            assert_eq!(primary[name], plain[name], "{name}");
        }
        assert_eq!(standby["wal_receiver_timeout"], "3000");
    });
}

#[test]
fn a_silent_member_is_disconnected_although_the_server_has_no_timeout() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let mut unlimited = conf(None);
        unlimited
            .settings
            .parameters
            .insert("wal_sender_timeout".to_owned(), "0".to_owned());
        primary.pg.reloader().reconfigure(&unlimited).await.unwrap();
        let standby = fixture.standby_of(&primary, "n2").await;
        assert_eq!(primary.value("SHOW wal_sender_timeout").await, "0");
        primary.until_primary(|view| view.standbys.len() == 1).await;
        let receiver = standby.value("SELECT pid FROM pg_stat_wal_receiver").await;
        kill(Pid::from_raw(receiver.parse().unwrap()), Signal::SIGSTOP).unwrap();
        primary.until_primary(|view| view.standbys.is_empty()).await;
    });
}

#[test]
fn commands_of_the_server_inherit_the_environment_file() {
    on_each_version(|fixture| async move {
        let mut config = fixture.config("n1");
        let file = config.state_dir.join("archive.env");
        std::fs::write(&file, "WALG_KEY='a b'\n").unwrap();
        config.environment_file = Some(file);
        let node = Node::open(config);
        node.pg.data_directory().initdb().await.unwrap();
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
        node.pg
            .promotion()
            .promote(TimelineId(2), None, TIMEOUT)
            .await
            .unwrap();
        let copy = "CREATE TABLE public.seen (v text); COPY public.seen FROM PROGRAM 'printenv WALG_KEY'";
        node.pg.sessions().run_sql(copy).await.unwrap();
        assert_eq!(node.value("SELECT v FROM public.seen").await, "a b");
    });
}

#[test]
fn the_agent_ends_its_sessions_as_a_client_should() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        // PostgreSQL 13 does not count sessions.
        let abandoned =
            "SELECT coalesce(sum((to_jsonb(d) ->> 'sessions_abandoned')::int), 0) FROM pg_stat_database d";
        let before = primary.value(abandoned).await;
        // Each query has a session of its own, which is counted when its backend exits.
        for _ in 0..5 {
            primary.value("SELECT pg_sleep(0.1)").await;
        }
        assert_eq!(primary.value(abandoned).await, before);
    });
}
