//! Tests starting, stopping, adopting and killing a server. To adopt a server is to take over one that an earlier agent
//! started.
//!
//! Each test runs against real servers of every installed PostgreSQL version. `fixture.primary("n1", 2)` starts a
//! primary named n1 on timeline 2. `conf(None)` is a configuration without an upstream server. pgctl starts every
//! server as a standby, and promotes it if it is to be the primary. `write_epoch_row` is the first commit of a new
//! primary.

use crate::fixture::{Node, TIMEOUT, conf, on_each_version};
use agent_core::ids::Epoch;
use agent_core::view::{PgObservation, Server};
use agent_postgres::{PgError, StopMode};
use pg_formats::{ControlState, TimelineId};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

#[test]
fn new_cluster_is_promoted_and_commits() {
    on_each_version(|fixture| async move {
        let node = fixture.node("n1");
        assert_eq!(node.pg.observer().observe().await.server, Server::NoData);
        // `initdb` leaves a data directory that is cleanly shut down and has checksums.
        let system_id = node.pg.data_directory().initdb().await.unwrap();
        let control = node.pg.data_directory().control_file().unwrap().unwrap();
        assert_eq!(
            (control.system_id, control.state),
            (system_id, ControlState::ShutDown)
        );
        assert!(control.checksums);
        assert_eq!(node.pg.observer().observe().await.server, Server::Down);

        // The server starts as a standby.
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        let standby = node.until_standby(|_| true).await;
        assert_eq!(standby.upstream, None);
        assert_eq!(standby.position.timeline, TimelineId(1));

        // Promote it. The first commit and the creation of the roles run twice, because both must be repeatable.
        let position = node
            .pg
            .promotion()
            .promote(TimelineId(2), None, TIMEOUT)
            .await
            .unwrap();
        assert_eq!(position.timeline, TimelineId(2));
        let lsn = node
            .pg
            .promotion()
            .write_epoch_row(Epoch(7), TIMEOUT)
            .await
            .unwrap();
        node.pg
            .promotion()
            .write_epoch_row(Epoch(7), TIMEOUT)
            .await
            .unwrap();
        assert!(lsn > position.lsn);
        assert_eq!(node.value("SELECT last_value FROM pgctl.epoch").await, "7");
        assert!(node.pg.checkpoints().current_wal_flush().await.unwrap() >= lsn);
        node.pg.roles().ensure_roles().await.unwrap();
        node.pg.roles().ensure_roles().await.unwrap();
        assert_eq!(
            node.value("SELECT count(*) FROM pg_roles WHERE rolsuper").await,
            "1"
        );
        let primary = node
            .until_primary(|primary| primary.position.timeline == TimelineId(2))
            .await;
        assert!(!primary.read_only);
        assert_eq!(primary.history.switches.len(), 1);
    });
}

#[test]
fn fast_stop_reports_end_of_wal() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        node.pg
            .sessions()
            .run_sql("INSERT INTO public.t SELECT generate_series(1, 1000)")
            .await
            .unwrap();
        let before = node.pg.checkpoints().current_wal_flush().await.unwrap();
        let stopped = node.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
        let end = stopped.clean_end.expect("a clean shutdown");
        assert_eq!(end.timeline, TimelineId(2));
        assert!(end.lsn > before, "{end} is not after {before}");
        node.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
        node.until_down().await;
        // After a restart, the server is at exactly that position.
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        let standby = node.until_standby(|_| true).await;
        assert_eq!(standby.position, end);
        assert_eq!(standby.replay, end.lsn);
        let again = node.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
        assert_eq!(again.clean_end, None, "a standby's shutdown writes no checkpoint");
    });
}

#[test]
fn stop_timeout_names_blocking_process() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        // A frozen checkpointer blocks the shutdown.
        let pid: i32 = node
            .value("SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
            .await
            .parse()
            .unwrap();
        signal(pid, "STOP");
        let error = node
            .pg
            .lifecycle()
            .stop(StopMode::Fast, Duration::from_millis(300))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("checkpointer"), "{error}");
        signal(pid, "CONT");
        node.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
    });
}

#[test]
fn postmaster_death_is_reported_immediately() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        let mut postmaster = node.pg.postmaster();
        let pid = postmaster.borrow().expect("a server");
        signal(pid, "KILL");
        tokio::time::timeout(TIMEOUT, postmaster.wait_for(Option::is_none))
            .await
            .unwrap()
            .unwrap();
        assert!(
            !Path::new(&format!("/proc/{pid}")).exists(),
            "the dead postmaster was not reaped"
        );
        let observation = node.pg.observer().observe().await;
        assert_eq!(
            (observation.server, observation.postmaster_pid),
            (Server::Down, None)
        );
        assert!(observation.last_error.is_some_and(|why| why.contains("SIGKILL")));
    });
}

#[test]
fn nothing_commits_after_the_tree_was_killed() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        node.pg
            .sessions().run_sql("CREATE PROCEDURE public.busy() LANGUAGE plpgsql AS 'BEGIN FOR i IN 1..1000000000 LOOP INSERT INTO public.t VALUES (i); COMMIT; END LOOP; END'")
            .await
            .unwrap();
        // Run a procedure that commits in a loop, and wait for its first commit.
        let pg = node.pg.clone();
        let busy = tokio::spawn(async move { pg.sessions().run_sql("CALL public.busy()").await });
        while node.value("SELECT count(*) FROM public.t").await == "0" {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        // Kill the postmaster first. The procedure does not notice and keeps committing.
        let mut postmaster = node.pg.postmaster();
        let pid = postmaster.borrow().expect("a server");
        signal(pid, "KILL");
        tokio::time::timeout(TIMEOUT, postmaster.wait_for(Option::is_none))
            .await
            .unwrap()
            .unwrap();
        let error = node
            .pg
            .lifecycle()
            .wait_exit(Duration::from_millis(50))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("CALL"), "{error}");
        // Wait until the orphaned backend has written more WAL.
        let wal = |node: &Node| wal_digest(&node.config.data_dir);
        let wal_at_postmaster_death = wal(&node);
        let started = Instant::now();
        while wal(&node) == wal_at_postmaster_death {
            assert!(
                started.elapsed() < TIMEOUT,
                "the orphaned backend does not commit, so this test proves nothing"
            );
        }
        // Now kill all of the server's processes. From then on, the WAL must not change.
        let killer = node.pg.killer();
        let report = tokio::task::spawn_blocking(move || killer.kill(TIMEOUT))
            .await
            .unwrap()
            .unwrap();
        assert!(!report.killed.is_empty());
        let wal_after_kill = wal(&node);
        assert!(
            busy.await.unwrap().is_err(),
            "the procedure's client saw a success"
        );
        for pid in report.killed {
            // The kernel may still be tearing the process down.
            wait_for_exit(pid);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(wal(&node), wal_after_kill, "WAL was written after the kill");
    });
}

#[test]
fn kill_affects_only_the_servers_processes() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        let other = fixture.primary("n2", 2).await;
        let mut bystander = Command::new("sleep")
            .arg("1000")
            .current_dir("/")
            .spawn()
            .unwrap();
        let killer = node.pg.killer();
        let report = tokio::task::spawn_blocking(move || killer.kill(TIMEOUT))
            .await
            .unwrap()
            .unwrap();
        // The kill covers the postmaster and its background processes.
        assert!(report.killed.len() >= 5, "{report:?}");
        node.until_down().await;
        assert_eq!(other.value("SELECT 1").await, "1");
        assert!(bystander.try_wait().unwrap().is_none(), "a bystander was killed");
        bystander.kill().unwrap();
        bystander.wait().unwrap();
        let second_kill = node.pg.killer().kill(TIMEOUT).unwrap();
        assert!(second_kill.killed.is_empty());
        // The server starts again afterward.
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
    });
}

#[test]
fn restarted_agent_adopts_running_server() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        let pid = node.pg.postmaster().borrow().expect("a server");
        let config = node.config.clone();
        // Each `Node::open` on the same configuration stands for a restarted agent.
        let second_agent = Node::open(config.clone());
        assert_eq!(second_agent.pg.lifecycle().adopt().await, Some(pid));
        assert_eq!(*second_agent.pg.postmaster().borrow(), Some(pid));
        // The server is also found without `postmaster.pid`.
        std::fs::write(config.data_dir.join("postmaster.pid.saved"), "").unwrap();
        std::fs::rename(
            config.data_dir.join("postmaster.pid"),
            config.data_dir.join("postmaster.pid.saved"),
        )
        .unwrap();
        let third_agent = Node::open(config.clone());
        assert_eq!(third_agent.pg.lifecycle().adopt().await, Some(pid));
        std::fs::rename(
            config.data_dir.join("postmaster.pid.saved"),
            config.data_dir.join("postmaster.pid"),
        )
        .unwrap();
        // The adopting agent refuses to start a second server, but can observe and stop the adopted one.
        assert!(matches!(
            third_agent.pg.lifecycle().start(&conf(None)).await,
            Err(PgError::StillRunning { .. })
        ));
        third_agent.until_primary(|_| true).await;
        let stopped = third_agent
            .pg
            .lifecycle()
            .stop(StopMode::Fast, TIMEOUT)
            .await
            .unwrap();
        assert!(stopped.clean_end.is_some());
        for agent in [&node, &second_agent, &third_agent] {
            agent.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
        }
    });
}

#[test]
fn ignores_stale_or_foreign_pid_file() {
    on_each_version(|fixture| async move {
        let node = fixture.node("n1");
        node.pg.data_directory().initdb().await.unwrap();
        let other = fixture.primary("n2", 2).await;
        let foreign = other.pg.postmaster().borrow().expect("a server");
        let mut zombie = Command::new("true").stdin(Stdio::null()).spawn().unwrap();
        let zombie_pid = i32::try_from(zombie.id()).unwrap();
        wait_for_zombie(zombie_pid);
        let data = node.config.data_dir.display().to_string();
        let file = node.config.data_dir.join("postmaster.pid");
        // The file names another server, a zombie, this test, the init process, and a process that does not exist.
        for pid in [
            foreign,
            zombie_pid,
            std::process::id().cast_signed(),
            1,
            i32::MAX - 1,
        ] {
            std::fs::write(&file, format!("{pid}\n{data}\n1700000000\n5432\n\n*\n")).unwrap();
            assert_eq!(
                node.pg.lifecycle().adopt().await,
                None,
                "process {pid} was mistaken for the server"
            );
            assert_eq!(node.pg.observer().observe().await.server, Server::Down);
            node.pg
                .lifecycle()
                .start(&conf(None))
                .await
                .unwrap_or_else(|error| panic!("with process {pid} in the file: {error}"));
            node.until_standby(|_| true).await;
            node.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
            node.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
        }
        zombie.wait().unwrap();
    });
}

#[test]
fn starts_although_a_power_loss_left_lock_files_without_content() {
    on_each_version(|fixture| async move {
        let node = fixture.node("n1");
        node.pg.data_directory().initdb().await.unwrap();
        let socket_lock = format!(".s.PGSQL.{}.lock", node.config.port);
        // The first start creates the socket directory. A file system may keep a file's length but not its content.
        for content in [None, Some(&[][..]), Some(&[0; 64][..])] {
            if let Some(content) = content {
                std::fs::write(node.config.data_dir.join("postmaster.pid"), content).unwrap();
                std::fs::write(node.config.socket_dir.join(&socket_lock), content).unwrap();
            }
            node.pg.lifecycle().start(&conf(None)).await.unwrap();
            node.until_standby(|_| true).await;
            node.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
            node.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
        }
    });
}

#[test]
fn a_hung_postmaster_is_noticed_though_old_sessions_work() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        node.until_primary(|_| true).await;
        let pid = node.pg.postmaster().borrow().expect("a server");
        signal(pid, "STOP");
        node.until("unresponsive", |observation| {
            matches!(observation.server, Server::Unresponsive { .. })
        })
        .await;
        signal(pid, "CONT");
        node.until_primary(|_| true).await;
    });
}

#[test]
fn observe_returns_while_server_hangs() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        node.until_primary(|_| true).await;
        let pids = server_pids(&node);
        for pid in pids {
            // A process may have exited in the meantime.
            let _ =
                nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGSTOP);
        }
        for _ in 0..3 {
            // Allow twenty times the documented limit. This is no benchmark: without deadlines, the call would never
            // return.
            let observation = tokio::time::timeout(Duration::from_secs(20), node.pg.observer().observe())
                .await
                .expect("the observation returns");
            assert!(
                matches!(observation.server, Server::Unresponsive { .. }),
                "{observation:?}"
            );
            assert!(observation.control.is_some());
        }
        let killer = node.pg.killer();
        tokio::task::spawn_blocking(move || killer.kill(TIMEOUT))
            .await
            .unwrap()
            .unwrap();
        node.until_down().await;
    });
}

#[test]
fn failed_start_reports_the_reason() {
    on_each_version(|fixture| async move {
        let mut config = fixture.config("n1");
        // The server's settings check does not load libraries, so this fails only at startup.
        config.parameters.insert(
            "shared_preload_libraries".to_owned(),
            "no_such_library".to_owned(),
        );
        let node = Node::open(config);
        node.pg.data_directory().initdb().await.unwrap();
        // The server may exit before or after `start` returns.
        let _ = node.pg.lifecycle().start(&conf(None)).await;
        let condition = |observation: &PgObservation| {
            let why = observation.last_error.as_deref().unwrap_or_default();
            observation.server == Server::Down && why.contains("no_such_library")
        };
        node.until("the server to be down with the reason reported", condition)
            .await;
    });
}

/// A fingerprint of all WAL that a server has written.
fn wal_digest(data_dir: &Path) -> u64 {
    use std::hash::{DefaultHasher, Hasher};
    let mut names: Vec<_> = std::fs::read_dir(data_dir.join("pg_wal"))
        .unwrap()
        .flatten()
        .map(|e| e.path())
        .collect();
    names.sort();
    let mut hasher = DefaultHasher::new();
    for name in names.iter().filter(|name| name.is_file()) {
        hasher.write(&std::fs::read(name).unwrap());
    }
    hasher.finish()
}

/// Returns the process IDs of the postmaster and its children.
fn server_pids(node: &Node) -> Vec<i32> {
    let postmaster = node.pg.postmaster().borrow().expect("a server");
    let children = Command::new("ps")
        .args(["-o", "pid=", "--ppid", &postmaster.to_string()])
        .output()
        .unwrap();
    let children = String::from_utf8(children.stdout).unwrap();
    let mut pids: Vec<i32> = children
        .split_whitespace()
        .map(|pid| pid.parse().unwrap())
        .collect();
    pids.push(postmaster);
    pids
}

/// Waits until the process is gone or is a zombie (state `Z` in its `stat` file).
fn wait_for_exit(pid: i32) {
    let started = Instant::now();
    loop {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        if stat.is_empty() || stat.contains(") Z ") {
            return;
        }
        assert!(
            started.elapsed() < TIMEOUT,
            "process {pid} is still there: {stat}"
        );
        std::thread::yield_now();
    }
}

fn wait_for_zombie(pid: i32) {
    let started = Instant::now();
    while !std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .unwrap_or_default()
        .contains(") Z ")
    {
        assert!(started.elapsed() < TIMEOUT);
        std::thread::yield_now();
    }
}

/// Sends a signal, whose `name` is given without the `SIG` prefix.
fn signal(pid: i32, name: &str) {
    let signal: nix::sys::signal::Signal = format!("SIG{name}").parse().unwrap();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal).unwrap();
}

#[test]
#[allow(clippy::disallowed_methods, reason = "an independent client")]
fn idle_connection_does_not_block_shutdown() {
    use nix::sys::signal::{Signal, kill};
    on_each_version(|fixture| async move {
        let mut config = fixture.config("n1");
        config
            .parameters
            .insert("authentication_timeout".to_owned(), "600".to_owned());
        let node = Node::open(config);
        node.pg.data_directory().initdb().await.unwrap();
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
        node.pg
            .promotion()
            .promote(TimelineId(2), None, TIMEOUT)
            .await
            .unwrap();
        // Freeze the checkpointer, so that the shutdown stalls.
        let checkpointer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
        let checkpointer = nix::unistd::Pid::from_raw(node.value(checkpointer).await.parse().unwrap());
        kill(checkpointer, Signal::SIGSTOP).unwrap();
        // The shutdown continues after this call has reported the stall.
        let stalled = node
            .pg
            .lifecycle()
            .stop(StopMode::Fast, Duration::from_millis(200))
            .await;
        assert!(matches!(stalled, Err(PgError::Deadline { .. })), "{stalled:?}");
        // Open a connection that never sends anything. The shutdown must not wait for its authentication timeout.
        let _silent = std::net::TcpStream::connect(("127.0.0.1", node.config.port)).unwrap();
        // The postmaster accepts connections in order, so it has a child for the first once it has refused this one.
        let mut next = tokio_postgres::Config::new();
        next.host("127.0.0.1").port(node.config.port).user("postgres");
        assert!(next.connect(tokio_postgres::NoTls).await.is_err());
        kill(checkpointer, Signal::SIGCONT).unwrap();
        node.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
    });
}
