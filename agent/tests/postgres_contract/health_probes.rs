//! Tests the health probes, which distinguish a hung server from one that is busy, full or locked.
//!
//! Each test runs against real servers of every installed PostgreSQL version. `fixture.primary("n1", 2)` starts a
//! primary named n1 on timeline 2. The commit probe records the time in `pgctl.pulse`.

use crate::fixture::{Node, TIMEOUT, conf, on_each_version};
use agent_core::view::Server;
use agent_postgres::{CommitProbe, LoginProbe, ProbeOutcome, ServerConf, SessionProbe};
use std::time::Duration;

/// A probe timeout that only a completely unresponsive server exceeds.
const LONG: Duration = Duration::from_secs(30);
/// The probe timeout for a server that is frozen with SIGSTOP.
const SHORT: Duration = Duration::from_millis(300);

fn signal(pid: i32, signal: nix::sys::signal::Signal) {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal).unwrap();
}

fn postmaster(node: &Node) -> i32 {
    node.pg.postmaster().borrow().expect("a server")
}

/// Returns a probe that has just logged in to an idle server, so that no login is due.
async fn satisfied_login_probe(node: &Node) -> LoginProbe {
    node.pg.observer().observe_with_long_timeout().await;
    let mut probe = LoginProbe::default();
    assert_eq!(probe.probe(&node.pg, true).await, ProbeOutcome::Answered);
    probe
}

async fn assert_next_round_fails(mut probe: LoginProbe, node: &Node, fault: &str) {
    let outcome = tokio::time::timeout(4 * SHORT, probe.probe(&node.pg, true)).await;
    assert!(
        matches!(outcome, Err(_) | Ok(ProbeOutcome::NoResponse(_))),
        "{fault}: {outcome:?}"
    );
}

#[test]
fn an_idle_server_that_stops_accepting_logins_fails_the_next_round() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        let probe = satisfied_login_probe(&node).await;
        signal(postmaster(&node), nix::sys::signal::Signal::SIGSTOP);
        let status = format!("/proc/{}/status", postmaster(&node));
        while !std::fs::read_to_string(&status).unwrap().contains("(stopped)") {
            tokio::task::yield_now().await;
        }
        assert_next_round_fails(probe, &node, "stopped postmaster").await;
        signal(postmaster(&node), nix::sys::signal::Signal::SIGCONT);

        let sql =
            "SELECT current_setting('unix_socket_directories') || '/.s.PGSQL.' || current_setting('port')";
        let socket = node.value(sql).await;
        let moved = format!("{socket}.moved");
        let probe = satisfied_login_probe(&node).await;
        std::fs::rename(&socket, &moved).unwrap();
        assert_next_round_fails(probe, &node, "missing socket").await;
        std::fs::rename(&moved, &socket).unwrap();

        let probe = satisfied_login_probe(&node).await;
        let sql = "SET synchronous_commit = local; ALTER ROLE CURRENT_USER NOLOGIN";
        node.pg.sessions().run_sql(sql).await.unwrap();
        assert_next_round_fails(probe, &node, "NOLOGIN").await;
    });
}

#[test]
fn rollbacks_are_not_counted_as_commits() {
    on_each_version(|fixture| async move {
        let (node, mut probe) = (fixture.primary("n1", 2).await, SessionProbe::default());
        probe.probe(&node.pg, None, LONG).await;
        let (start, _) = probe.progress.expect("the progress");
        let sql = "DO $$ BEGIN FOR i IN 1..30 LOOP PERFORM pg_current_xact_id(); \
                   IF i % 10 = 0 THEN COMMIT; ELSE ROLLBACK; END IF; END LOOP; END $$";
        node.pg.sessions().run_sql(sql).await.unwrap();
        probe.probe(&node.pg, Some(start), LONG).await;
        assert_eq!(probe.progress.map(|(_, committed)| committed), Some(3));
    });
}

#[test]
fn a_stopped_postmaster_serves_old_sessions_and_no_new_ones() {
    on_each_version(|fixture| async move {
        let node = fixture.node("n1");
        let mut session_probe = SessionProbe::default();
        assert_eq!(
            session_probe.probe(&node.pg, None, LONG).await,
            ProbeOutcome::NotApplicable,
            "there is no server"
        );
        let node = fixture.primary("n2", 2).await;
        let mut commit = CommitProbe::default();
        assert_eq!(
            session_probe.probe(&node.pg, None, LONG).await,
            ProbeOutcome::Answered
        );
        let observed = session_probe.connections.expect("counted");
        assert!(
            observed.used >= 1 && observed.limit < 40 && !observed.are_exhausted(),
            "{observed:?}"
        );
        assert_eq!(
            node.pg.health_probes().probe_new_session(LONG).await,
            ProbeOutcome::Answered
        );
        assert_eq!(commit.probe(&node.pg, LONG).await, ProbeOutcome::Answered);
        signal(postmaster(&node), nix::sys::signal::Signal::SIGSTOP);
        assert!(matches!(
            node.pg.health_probes().probe_new_session(SHORT).await,
            ProbeOutcome::NoResponse(_)
        ));
        assert_eq!(
            session_probe.probe(&node.pg, None, LONG).await,
            ProbeOutcome::Answered
        );
        assert_eq!(commit.probe(&node.pg, LONG).await, ProbeOutcome::Answered);
        signal(postmaster(&node), nix::sys::signal::Signal::SIGCONT);
        assert_eq!(
            node.pg.health_probes().probe_new_session(LONG).await,
            ProbeOutcome::Answered
        );
    });
}

#[test]
fn commit_probe_is_local_and_not_published() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        // Create the tables of an earlier pgctl release, and a publication that would include them.
        let old_tables_sql = "CREATE SCHEMA pgctl; CREATE TABLE pgctl.pulse (at timestamptz NOT NULL); \
            CREATE TABLE pgctl.epochs (epoch bigint PRIMARY KEY, node text NOT NULL, at timestamptz NOT NULL); \
            CREATE PUBLICATION everything FOR ALL TABLES";
        node.pg.sessions().run_sql(old_tables_sql).await.unwrap();
        // Require a synchronous standby that does not exist. The probe must not wait for it.
        let strict = ServerConf {
            synchronous_standby_names: "ANY 1 (\"nobody\")".to_owned(),
            ..conf(None)
        };
        node.pg.reloader().reconfigure(&strict).await.unwrap();
        let mut commit = CommitProbe::default();
        for _ in 0..3 {
            assert_eq!(commit.probe(&node.pg, LONG).await, ProbeOutcome::Answered);
        }
        let recent = "SELECT max(at) BETWEEN pg_postmaster_start_time() AND now() FROM pgctl.pulse";
        assert_eq!(node.value(recent).await, "t");
        // Only the fixture's own table, which is named `t`, is published.
        assert_eq!(
            node.value("SELECT string_agg(tablename, ',') FROM pg_publication_tables")
                .await,
            "t"
        );
    });
}

#[test]
fn standby_passes_probes_without_committing() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        assert_eq!(
            CommitProbe::default().probe(&standby.pg, LONG).await,
            ProbeOutcome::NotApplicable
        );
        assert_eq!(
            SessionProbe::default().probe(&standby.pg, None, LONG).await,
            ProbeOutcome::Answered
        );
        assert_eq!(
            standby.pg.health_probes().probe_new_session(LONG).await,
            ProbeOutcome::Answered
        );
    });
}

#[test]
fn only_unexpected_exits_count_as_crashes() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        node.pg.killer().kill(TIMEOUT).unwrap();
        node.until_down().await;
        assert_eq!(
            node.pg.health_probes().crashes(),
            0,
            "a kill by the agent is not a crash"
        );
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
        signal(postmaster(&node), nix::sys::signal::Signal::SIGKILL);
        node.until("down", |observed| observed.server == Server::Down)
            .await;
        assert_eq!(node.pg.health_probes().crashes(), 1);
    });
}
