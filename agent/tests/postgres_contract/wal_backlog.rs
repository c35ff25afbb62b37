//! Tests archiving and removing WAL while the server is stopped, and foreign timelines in an archive.
//!
//! The backlog is the WAL that is not archived yet. `wal_horizon` returns the position before which no replication slot
//! needs WAL. It and `remove_archived_wal` take the control files of the other members by slot name, and the slots to
//! ignore.

use crate::fixture::{Node, TIMEOUT, conf, on_each_version};
use agent_postgres::{Backlog, StopMode};
use pg_formats::{Lsn, TimelineId};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;

/// Stops the server without a shutdown checkpoint, and waits until it has exited.
async fn stop(node: &Node) {
    node.pg
        .lifecycle()
        .stop(StopMode::Immediate, TIMEOUT)
        .await
        .unwrap();
    node.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
}

#[test]
fn removes_only_archived_and_unneeded_wal() {
    on_each_version(|fixture| async move {
        // Start a primary whose `archive_command` fails, because the archive directory does not exist yet.
        let mut config = fixture.config("n1");
        let archive = config.data_dir.with_file_name("archive");
        let command = format!("test -f %p && touch {}/%f", archive.display());
        config
            .parameters
            .insert("archive_mode".to_owned(), "on".to_owned());
        config.parameters.insert("archive_command".to_owned(), command);
        let node = Node::open(config);
        node.pg.data_directory().initdb().await.unwrap();
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
        node.pg
            .promotion()
            .promote(TimelineId(2), None, TIMEOUT)
            .await
            .unwrap();
        // Write 22 segments, and create a slot after the first two. More WAL than `wal_keep_size` then follows the
        // slot's position, so that the slot alone determines the horizon.
        for segment in 0..22 {
            if segment == 2 {
                node.pg.checkpoints().checkpoint().await.unwrap();
                node.value("SELECT pg_create_physical_replication_slot('pgctl_n2', true)")
                    .await;
            }
            node.value("SELECT pg_create_restore_point('x'), pg_switch_wal()")
                .await;
        }
        node.pg.checkpoints().checkpoint().await.unwrap();
        let slot_lsn: Lsn = node
            .value("SELECT restart_lsn FROM pg_replication_slots")
            .await
            .parse()
            .unwrap();
        stop(&node).await;

        // Without information about other members, the horizon is the slot's position.
        assert_eq!(
            node.pg
                .wal_archiver()
                .wal_horizon(BTreeMap::new(), Vec::new())
                .await
                .unwrap(),
            Some(slot_lsn)
        );
        // If the slot's member reports a newer control file, the horizon moves beyond the slot.
        let members = BTreeMap::from([(
            "pgctl_n2".to_owned(),
            node.pg.data_directory().control_file().unwrap().unwrap(),
        )]);
        assert!(
            node.pg
                .wal_archiver()
                .wal_horizon(members, Vec::new())
                .await
                .unwrap()
                > Some(slot_lsn)
        );
        let backlog = Backlog {
            history: None,
            own_timelines: vec![TimelineId(2)],
            removable_before: Some(slot_lsn),
        };
        // Archiving fails while the archive directory is missing, so nothing may be removed.
        node.pg
            .wal_archiver()
            .archive_backlog(&backlog)
            .await
            .unwrap_err();
        assert_eq!(
            node.pg
                .wal_archiver()
                .remove_archived_wal(BTreeMap::new(), Vec::new())
                .await
                .unwrap(),
            0
        );

        // Once archiving works, exactly the archived segments are removed.
        std::fs::create_dir(&archive).unwrap();
        std::fs::set_permissions(&archive, std::fs::Permissions::from_mode(0o777)).unwrap();
        node.pg.wal_archiver().archive_backlog(&backlog).await.unwrap();
        let removed = node
            .pg
            .wal_archiver()
            .remove_archived_wal(BTreeMap::new(), Vec::new())
            .await
            .unwrap();
        assert!(removed > 0);
        assert_eq!(removed, std::fs::read_dir(&archive).unwrap().count());

        // Without a `restore_command`, standbys cannot use the archive, even though this node archived as a primary.
        let was_primary = true;
        assert!(
            !node
                .pg
                .wal_archiver()
                .archive_serves_standbys(was_primary)
                .await
                .unwrap(),
            "no restore_command"
        );
        // Ignoring the slot, as for a member that is down, frees more WAL, but only after that has been archived too.
        let ignored_slots = || vec!["pgctl_n2".to_owned()];
        let removable_before = node
            .pg
            .wal_archiver()
            .wal_horizon(BTreeMap::new(), ignored_slots())
            .await
            .unwrap();
        assert!(removable_before > Some(slot_lsn));
        let unarchived = node
            .pg
            .wal_archiver()
            .remove_archived_wal(BTreeMap::new(), ignored_slots())
            .await;
        assert_eq!(unarchived.unwrap(), 0);
        let backlog = Backlog {
            removable_before,
            ..backlog
        };
        node.pg.wal_archiver().archive_backlog(&backlog).await.unwrap();
        assert!(
            node.pg
                .wal_archiver()
                .remove_archived_wal(BTreeMap::new(), ignored_slots())
                .await
                .unwrap()
                > 0
        );

        // The server can still recover from the WAL that remains.
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
    });
}

#[test]
fn a_standby_ignores_a_foreign_timeline_in_the_archive_and_in_pg_wal() {
    on_each_version(|fixture| async move {
        // The primary is on timeline 2. The standby's archive has the history file of a foreign timeline 3, as a trial
        // restore would leave it. The standby must stream from the primary anyway.
        let primary = fixture.primary("n1", 2).await;
        let mut config = fixture.config("n2");
        let foreign = config.data_dir.with_file_name("00000003.history");
        std::fs::write(&foreign, "1\t0/10\tx\n2\t0/20\ttrial restore\n").unwrap();
        let command = format!("cp {} %p", foreign.with_file_name("%f").display());
        config.parameters.insert("restore_command".to_owned(), command);
        let node = Node::open(config);
        node.pg
            .data_copy()
            .base_backup(&primary.upstream("copy"), |_, _| {})
            .await
            .unwrap();
        let following = conf(Some(primary.upstream("n2")));
        node.pg.lifecycle().start(&following).await.unwrap();
        node.until_streaming().await;

        // The same must hold if the history file is in `pg_wal`.
        stop(&node).await;
        std::fs::copy(&foreign, node.config.data_dir.join("pg_wal/00000003.history")).unwrap();
        node.pg.lifecycle().start(&following).await.unwrap();
        node.until_streaming().await;
    });
}
