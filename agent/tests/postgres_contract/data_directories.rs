//! Tests the handling of valid, empty and unusable data directories.
//!
//! Each test runs against real servers of every installed PostgreSQL version. `fixture.primary("n1", 2)` starts a
//! primary named n1 on timeline 2. `conf(None)` is a configuration without an upstream server. pgctl starts every
//! server as a standby, and promotes it if it is to be the primary. The closure passed to `base_backup` is a progress
//! callback, which these tests ignore.

use crate::fixture::{Node, TIMEOUT, conf, make_world_readable, on_each_version};
use agent_core::view::Server;
use agent_postgres::{PgError, StopMode};
use pg_formats::{ControlState, Lsn, TimelineId};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

#[test]
fn control_file_matches_pg_controldata() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        compare(&node);
        let standby = fixture.standby_of(&node, "n2").await;
        standby.pg.sessions().run_sql("CHECKPOINT").await.unwrap();
        for server in [&node, &standby] {
            server.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
            server.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
            compare(server);
        }
    });
}

/// Asserts that the agent reads the same values from the control file as `pg_controldata`.
fn compare(node: &Node) {
    let program = node.config.bin_dir.as_ref().unwrap().join("pg_controldata");
    let mut agent_values = node
        .pg
        .data_directory()
        .control_file()
        .unwrap()
        .expect("a control file");
    // A running server may write between the two reads, so repeat until the file is unchanged.
    let controldata = loop {
        let output = Command::new(&program)
            .arg(&node.config.data_dir)
            .env("LC_ALL", "C")
            .output()
            .unwrap();
        let reread_values = node
            .pg
            .data_directory()
            .control_file()
            .unwrap()
            .expect("a control file");
        if reread_values == agent_values {
            break String::from_utf8(output.stdout).unwrap();
        }
        agent_values = reread_values;
    };
    let controldata: BTreeMap<&str, &str> = controldata
        .lines()
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name, value.trim()))
        .collect();
    let lsn = |name: &str| controldata[name].parse::<Lsn>().unwrap();
    let state = match controldata["Database cluster state"] {
        "shut down" => ControlState::ShutDown,
        "shut down in recovery" => ControlState::ShutDownInRecovery,
        "in archive recovery" => ControlState::InArchiveRecovery,
        "in production" => ControlState::InProduction,
        other => panic!("{other}"),
    };
    assert_eq!(agent_values.state, state);
    assert_eq!(
        agent_values.system_id.to_string(),
        controldata["Database system identifier"]
    );
    assert_eq!(agent_values.checkpoint, lsn("Latest checkpoint location"));
    assert_eq!(agent_values.redo, lsn("Latest checkpoint's REDO location"));
    assert_eq!(
        agent_values.timeline.to_string(),
        controldata["Latest checkpoint's TimeLineID"]
    );
    assert_eq!(agent_values.min_recovery, lsn("Minimum recovery ending location"));
    assert_eq!(
        agent_values.checksums,
        controldata["Data page checksum version"] != "0"
    );
}

#[test]
fn rejects_unusable_directories_with_hints() {
    on_each_version(|fixture| async move {
        let node = fixture.node("n1");
        let data = &node.config.data_dir;
        let unusable_reason = async || match node.pg.observer().observe().await.server {
            Server::Unusable { why: unusable_reason } => unusable_reason,
            other => panic!("the directory was classified as {other:?}"),
        };
        // An empty directory is usable. One with unrelated files is not, and they must stay untouched.
        std::fs::create_dir(data).unwrap();
        assert_eq!(node.pg.observer().observe().await.server, Server::NoData);
        std::fs::write(data.join("letters.txt"), "dear").unwrap();
        assert!(
            unusable_reason()
                .await
                .contains("not a PostgreSQL data directory")
        );
        let error = node.pg.data_directory().initdb().await.unwrap_err();
        assert!(matches!(error, PgError::Unusable { .. }), "{error}");
        assert!(
            node.pg
                .data_copy()
                .base_backup(&node.upstream("x"), |_, _| {})
                .await
                .is_err()
        );
        assert_eq!(std::fs::read_to_string(data.join("letters.txt")).unwrap(), "dear");
        std::fs::remove_file(data.join("letters.txt")).unwrap();
        node.pg.data_directory().initdb().await.unwrap();

        // Break a valid directory in one way at a time: its version, its permissions, its owner and its control file.
        let version = std::fs::read_to_string(data.join("PG_VERSION")).unwrap();
        std::fs::write(data.join("PG_VERSION"), "9\n").unwrap();
        assert!(unusable_reason().await.contains("PostgreSQL 9"));
        std::fs::write(data.join("PG_VERSION"), version).unwrap();

        make_world_readable(data);
        assert!(unusable_reason().await.contains("chmod 0700"));
        std::fs::set_permissions(data, std::fs::Permissions::from_mode(0o700)).unwrap();
        let is_root = nix::unistd::Uid::effective().is_root();
        if test_support::require("root", is_root, "only root can change the owner of a file") {
            let owner = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata(data).unwrap());
            std::os::unix::fs::chown(data, Some(0), None).unwrap();
            assert!(unusable_reason().await.contains("chown -R"));
            std::os::unix::fs::chown(data, Some(owner), None).unwrap();
            let parent = data.parent().unwrap();
            std::fs::set_permissions(parent, std::fs::Permissions::from_mode(0o700)).unwrap();
            assert!(unusable_reason().await.contains("chmod o+x"));
            make_world_readable(parent);
        }

        // Flip one arbitrary bit of the control file, so that its checksum fails.
        let control = data.join("global/pg_control");
        let original = std::fs::read(&control).unwrap();
        let mut damaged = original.clone();
        damaged[40] ^= 1;
        std::fs::write(&control, damaged).unwrap();
        assert!(unusable_reason().await.contains("checksum"));
        assert!(node.pg.lifecycle().start(&conf(None)).await.is_err());
        std::fs::write(&control, original).unwrap();
        assert_eq!(node.pg.observer().observe().await.server, Server::Down);
    });
}

#[test]
fn interrupted_copy_does_not_block_a_retry() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let node = fixture.node("n2");
        // A copy is written to `data.pgctl-new`, and renamed once it is complete. A leftover one does not count as
        // data.
        let leftover = node.config.data_dir.with_file_name("data.pgctl-new");
        std::fs::create_dir(&leftover).unwrap();
        std::fs::write(leftover.join("PG_VERSION"), "15").unwrap();
        assert_eq!(node.pg.observer().observe().await.server, Server::NoData);
        // Dropping the future kills the copy, and no data directory appears.
        let from = primary.upstream("copy");
        let copying = node.pg.data_copy().base_backup(&from, |_, _| {});
        assert!(
            tokio::time::timeout(std::time::Duration::from_millis(1), copying)
                .await
                .is_err()
        );
        assert_eq!(node.pg.observer().observe().await.server, Server::NoData);
        // A copy that fails leaves no data directory either, and its error is reported.
        let mut wrong = crate::fixture::credentials();
        wrong.replication_password = "wrong".into();
        node.pg.set_credentials(wrong);
        let error = node
            .pg
            .data_copy()
            .base_backup(&from, |_, _| {})
            .await
            .unwrap_err();
        assert!(error.to_string().contains("password"), "{error}");
        let observation = node.pg.observer().observe().await;
        assert_eq!(observation.server, Server::NoData);
        assert!(observation.last_error.is_some());
        // With the right password, the retry succeeds and clears the error.
        node.pg.set_credentials(crate::fixture::credentials());
        node.pg.data_copy().base_backup(&from, |_, _| {}).await.unwrap();
        assert!(!leftover.exists());
        let observation = node.pg.observer().observe().await;
        assert_eq!((observation.server, observation.last_error), (Server::Down, None));
    });
}

#[test]
fn running_job_is_reported_and_exclusive() {
    on_each_version(|fixture| async move {
        let node = fixture.node("n1");
        let pg = node.pg.clone();
        // A job is a long operation on the data directory. While one runs, a second job and a start are refused.
        let initdb_task = tokio::spawn(async move { pg.data_directory().initdb().await });
        node.until(
            "busy",
            |observation| matches!(&observation.server, Server::Busy { job } if job == "initdb"),
        )
        .await;
        assert!(matches!(
            node.pg.data_directory().initdb().await,
            Err(PgError::Busy { .. })
        ));
        assert!(matches!(
            node.pg.lifecycle().start(&conf(None)).await,
            Err(PgError::Busy { .. } | PgError::Unusable { .. })
        ));
        // Afterward, the server starts. While it runs, its data directory cannot be moved away (`set_data_aside`).
        initdb_task.await.unwrap().unwrap();
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
        assert_eq!(
            node.pg
                .promotion()
                .promote(TimelineId(4), None, TIMEOUT)
                .await
                .unwrap()
                .timeline,
            TimelineId(4)
        );
        assert!(matches!(
            node.pg.data_directory().set_data_aside("no"),
            Err(PgError::StillRunning { .. })
        ));
    });
}
