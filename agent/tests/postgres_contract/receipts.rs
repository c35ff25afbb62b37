//! Tests when an agent may issue a fence receipt, its confirmation that the server has stopped. That requires the
//! server identity recorded in `server-identity.json`, not just a data directory path. See "Fence receipt" in
//! `docs/safety.md`.
//!
//! To fence a server is to kill its processes. The guard is a separate process that does so if the agent cannot.
//! `is_only_finishing` means that no remaining process can serve a client. `fixture.primary("n1", 2)` starts a real
//! primary named n1 on timeline 2.

use crate::fixture::{Node, TIMEOUT};
use agent_core::view::Server;
use agent_postgres::{KillFailed, StopMode, TreeKiller};
use std::path::Path;
use std::time::{Duration, Instant};

fn alive(pid: i32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

/// Kills the server's processes and returns their number.
async fn fence(killer: TreeKiller) -> Result<usize, KillFailed> {
    tokio::task::spawn_blocking(move || killer.fence(TIMEOUT))
        .await
        .expect("the kill does not panic")
        .map(|report| report.killed.len())
}

fn rename(from: &Path, extension: &str) -> std::path::PathBuf {
    let to = from.with_extension(extension);
    std::fs::rename(from, &to).unwrap();
    to
}

#[test]
fn finds_server_after_data_directory_is_renamed() {
    crate::fixture::on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        let pid = node.pg.postmaster().borrow().expect("a server");
        let data_dir = &node.config.data_dir;
        let moved = rename(data_dir, "moved");
        // The server is found whether the path is missing or holds another directory.
        let next = Node::open(node.config.clone());
        assert_eq!(next.pg.observer().observe().await.server, Server::NoData);
        std::fs::create_dir(data_dir).unwrap();
        assert_eq!(next.pg.lifecycle().adopt().await, None);
        let config = &node.config;
        // The cluster and node names match no cgroup, so only the recorded identity can reveal the server.
        let guard = TreeKiller::for_server("no group", "of it", data_dir, &config.state_dir);
        assert!(
            guard.refresh_and_count() >= 5,
            "the guard does not find the server's processes"
        );
        assert!(alive(pid));
        assert!(fence(guard).await.unwrap() >= 5);
        assert!(!alive(pid));
        assert_eq!(fence(next.pg.killer()).await.unwrap(), 0);
        std::fs::remove_dir(data_dir).unwrap();
        std::fs::rename(moved, data_dir).unwrap();
    });
}

#[test]
fn no_receipt_without_server_identity() {
    crate::fixture::on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        let identity = node.config.state_dir.join("server-identity.json");
        // Simulate an older agent, which recorded no identity.
        std::fs::remove_file(&identity).unwrap();
        let moved = rename(&node.config.data_dir, "moved");
        let new_agent = Node::open(node.config.clone());
        let config = &node.config;
        // The control group would reveal the server, so search as on a host without one.
        let killer = TreeKiller::for_server("no group", "of it", &config.data_dir, &config.state_dir);
        let refused = fence(killer).await.unwrap_err();
        assert!(matches!(refused, KillFailed::Unidentified), "{refused}");
        assert_eq!(node.value("SELECT 1").await, "1");
        std::fs::rename(moved, &config.data_dir).unwrap();
        // Once the server is found at its configured path, its identity is recorded again.
        assert!(new_agent.pg.lifecycle().adopt().await.is_some());
        assert!(identity.exists());
        assert!(fence(new_agent.pg.killer()).await.is_ok());
    });
}

#[test]
fn backend_surviving_shutdown_must_be_killed() {
    crate::fixture::on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        let client = node.pg.clone();
        let session = tokio::spawn(async move { client.sessions().run_sql("SELECT pg_sleep(1000)").await });
        let asleep =
            "SELECT coalesce(max(pid), 0) FROM pg_stat_activity WHERE query = 'SELECT pg_sleep(1000)'";
        let started = Instant::now();
        let stuck = loop {
            let pid: i32 = node.value(asleep).await.parse().unwrap();
            if pid != 0 {
                break pid;
            }
            assert!(started.elapsed() < TIMEOUT, "no session sleeps");
        };
        // Freeze the backend, and kill the postmaster during the shutdown, so that the backend outlives it.
        let signal = |pid: i32, signal| nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal);
        signal(stuck, nix::sys::signal::Signal::SIGSTOP).unwrap();
        let postmaster = node.pg.postmaster().borrow().expect("a server");
        let stopping = node.pg.clone();
        let stopping = tokio::spawn(async move { stopping.lifecycle().stop(StopMode::Fast, TIMEOUT).await });
        tokio::time::sleep(Duration::from_millis(100)).await;
        signal(postmaster, nix::sys::signal::Signal::SIGKILL).unwrap();
        let stopped = stopping.await.unwrap().unwrap();
        assert_eq!(stopped.clean_end, None);
        assert!(alive(stuck));
        assert!(!node.pg.killer().is_only_finishing(), "a session is left");
        fence(node.pg.killer()).await.unwrap();
        assert!(!alive(stuck));
        assert!(node.pg.killer().is_only_finishing());
        assert!(session.await.unwrap().is_err());
    });
}

#[test]
fn processes_may_finish_after_clean_shutdown() {
    crate::fixture::on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        assert!(
            !primary.pg.killer().is_only_finishing(),
            "the server is still serving clients"
        );
        let stopped = primary
            .pg
            .lifecycle()
            .stop(StopMode::Fast, TIMEOUT)
            .await
            .unwrap();
        assert!(stopped.clean_end.is_some());
        // A client that connects now is rejected by a short-lived process, so poll.
        let started = Instant::now();
        while !primary.pg.killer().is_only_finishing() {
            assert!(started.elapsed() < TIMEOUT, "a backend is still serving a client");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        primary.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
        drop(standby);
    });
}

#[test]
fn a_server_in_a_directory_with_a_reused_inode_is_not_killed() {
    crate::fixture::on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        let pid = node.pg.postmaster().borrow().expect("a server");
        // Which inode a file system reuses cannot be controlled. So record a dead server of another node whose deleted
        // directory had this inode.
        let file = std::fs::read(node.config.state_dir.join("server-identity.json")).unwrap();
        let agent_ports::checksummed::Checksummed::Valid(text) = agent_ports::checksummed::decode(&file)
        else {
            panic!("the identity file is damaged");
        };
        let mut record: serde_json::Value = serde_json::from_str(text).unwrap();
        let server = &mut record["servers"][0];
        server["started"] = 1.into();
        server["group"] = serde_json::Value::Null;
        server["folder"]["birth"] = serde_json::json!({ "secs": 1, "nanos": 0 });
        let other = tempfile::tempdir().unwrap();
        let sealed = agent_ports::checksummed::encode(&record.to_string());
        std::fs::write(other.path().join("server-identity.json"), sealed).unwrap();

        let guard = TreeKiller::for_server("other", "n1", &other.path().join("deleted"), other.path());
        assert_eq!(fence(guard).await.unwrap(), 0);
        assert!(alive(pid));
    });
}
