//! Tests the health probes, which distinguish a hung server from one that is busy, full or locked.

use crate::bench::{Node, PATIENCE, conf, on_each_version};
use agent_core::view::Server;
use agent_postgres::{Beat, CommitPulse, KeptPulse, ServerConf};
use std::time::Duration;

/// A probe timeout that only a completely unresponsive server exceeds.
const LONG: Duration = Duration::from_secs(30);
/// The probe timeout for a stopped server.
const SHORT: Duration = Duration::from_millis(300);

fn signal(pid: i32, signal: nix::sys::signal::Signal) {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal).unwrap();
}

fn postmaster(node: &Node) -> i32 {
    node.pg.postmaster().borrow().expect("a server")
}

#[test]
fn a_stopped_postmaster_serves_old_sessions_and_no_new_ones() {
    on_each_version(|bench| async move {
        let node = bench.node("n1");
        let mut kept = KeptPulse::default();
        assert_eq!(
            kept.beat(&node.pg, LONG).await,
            Beat::Nothing,
            "there is no server"
        );
        let node = bench.primary("n2", 2).await;
        let mut commit = CommitPulse::default();
        assert_eq!(kept.beat(&node.pg, LONG).await, Beat::Answered);
        let seen = kept.connections.expect("counted");
        assert!(
            seen.used >= 1 && seen.limit < 40 && !seen.are_exhausted(),
            "{seen:?}"
        );
        assert_eq!(node.pg.fresh_beat(LONG).await, Beat::Answered);
        assert_eq!(commit.beat(&node.pg, LONG).await, Beat::Answered);
        signal(postmaster(&node), nix::sys::signal::Signal::SIGSTOP);
        assert!(matches!(node.pg.fresh_beat(SHORT).await, Beat::Silent(_)));
        assert_eq!(kept.beat(&node.pg, LONG).await, Beat::Answered);
        assert_eq!(commit.beat(&node.pg, LONG).await, Beat::Answered);
        signal(postmaster(&node), nix::sys::signal::Signal::SIGCONT);
        assert_eq!(node.pg.fresh_beat(LONG).await, Beat::Answered);
    });
}

#[test]
fn the_commit_probe_waits_for_no_standby_and_replaces_the_published_tables() {
    on_each_version(|bench| async move {
        let node = bench.primary("n1", 2).await;
        let released = "CREATE SCHEMA pgctl; CREATE TABLE pgctl.pulse (at timestamptz NOT NULL); \
            CREATE TABLE pgctl.epochs (epoch bigint PRIMARY KEY, node text NOT NULL, at timestamptz NOT NULL); \
            CREATE PUBLICATION everything FOR ALL TABLES";
        node.pg.run_sql(released).await.unwrap();
        let strict = ServerConf {
            synchronous_standby_names: "ANY 1 (\"nobody\")".to_owned(),
            ..conf(None)
        };
        node.pg.reconfigure(&strict).await.unwrap();
        let mut commit = CommitPulse::default();
        for _ in 0..3 {
            assert_eq!(commit.beat(&node.pg, LONG).await, Beat::Answered);
        }
        let recent = "SELECT max(at) BETWEEN pg_postmaster_start_time() AND now() FROM pgctl.pulse";
        assert_eq!(node.value(recent).await, "t");
        assert_eq!(
            node.value("SELECT string_agg(tablename, ',') FROM pg_publication_tables")
                .await,
            "t"
        );
    });
}

#[test]
fn a_standby_commits_nothing_and_is_alive() {
    on_each_version(|bench| async move {
        let primary = bench.primary("n1", 2).await;
        let standby = bench.standby_of(&primary, "n2").await;
        assert_eq!(
            CommitPulse::default().beat(&standby.pg, LONG).await,
            Beat::Nothing
        );
        assert_eq!(KeptPulse::default().beat(&standby.pg, LONG).await, Beat::Answered);
        assert_eq!(standby.pg.fresh_beat(LONG).await, Beat::Answered);
    });
}

#[test]
fn only_starts_that_end_by_themselves_count_as_crashes() {
    on_each_version(|bench| async move {
        let node = bench.primary("n1", 2).await;
        node.pg.killer().kill(PATIENCE).unwrap();
        node.until_down().await;
        assert_eq!(node.pg.crashes(), 0, "we ended it ourselves");
        node.pg.start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
        signal(postmaster(&node), nix::sys::signal::Signal::SIGKILL);
        node.until("down", |seen| seen.server == Server::Down).await;
        assert_eq!(node.pg.crashes(), 1);
    });
}
