//! Tests standbys: copying, streaming, disconnecting, promotion, slots and the synchronous standbys.
//!
//! Each test runs against real servers of every installed PostgreSQL version. The tests use these helpers:
//!
//! * `fixture.primary("n1", 2)` starts a primary named n1 on timeline 2.
//! * `conf(None)` is a configuration without an upstream server. `node.upstream(name)` is a connection to `node` with
//!   the application name `name`.
//! * `until_standby` and `until_primary` wait until the server has that role and meets a condition, and return its
//!   state.
//! * `write_epoch_row` makes a commit that waits for the synchronous standbys.
//! * `reconfigure` applies a configuration, and returns whether anything changed.

use crate::fixture::{Node, TIMEOUT, conf, on_each_version};
use agent_core::ids::Epoch;
use agent_postgres::{PgError, ServerConf, StopMode};
use pg_formats::{Lsn, TimelineId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

fn with_sync_names(names: &str) -> ServerConf {
    ServerConf {
        synchronous_standby_names: names.to_owned(),
        ..conf(None)
    }
}

#[test]
fn a_copy_streams_from_its_source() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.node("n2");
        // Copy the primary. The reported progress must exceed 1 MiB.
        let updates = Arc::new(Mutex::new(Vec::new()));
        let recorder = Arc::clone(&updates);
        let progress = move |done, total| recorder.lock().unwrap().push((done, total));
        standby
            .pg
            .data_copy()
            .base_backup(&primary.upstream("copy"), progress)
            .await
            .unwrap();
        let (done, total) = *updates.lock().unwrap().last().expect("no progress was reported");
        assert!(
            done > 1 << 20 && total.is_some_and(|total| total >= 1 << 20),
            "{done} of {total:?}"
        );
        // Start the copy as a standby that streams through a slot.
        let slots = [("pgctl_n2".to_owned(), None)].into();
        primary.pg.slots().ensure_slots(&slots).await.unwrap();
        let follow = ServerConf {
            slot: Some("pgctl_n2".to_owned()),
            ..conf(Some(primary.upstream("n2_e1")))
        };
        standby.pg.lifecycle().start(&follow).await.unwrap();
        let view = standby.until_streaming().await;
        assert_eq!(view.upstream, Some(primary.upstream("n2_e1")));
        // A new row reaches the standby, and both servers report the connection.
        primary
            .pg
            .sessions()
            .run_sql("INSERT INTO public.t VALUES (1)")
            .await
            .unwrap();
        let end = primary
            .until_primary(|view| view.standbys.len() == 1)
            .await
            .position;
        standby.until_replayed(end).await;
        assert_eq!(standby.value("SELECT count(*) FROM public.t").await, "1");
        let view = standby.until_standby(|view| view.replay_age_ms.is_some()).await;
        assert_eq!(view.position.timeline, TimelineId(2));
        let primary_view = primary.until_primary(|view| view.standbys[0].streaming).await;
        assert_eq!(primary_view.standbys[0].application_name, "n2_e1");
        assert!(primary.pg.slots().list().await.unwrap()[0].active);
        // A running server's data directory must not be overwritten by another copy.
        let again = standby
            .pg
            .data_copy()
            .base_backup(&primary.upstream("copy"), |_, _| {})
            .await
            .unwrap_err();
        assert!(matches!(again, PgError::StillRunning { .. }), "{again}");
    });
}

#[test]
fn disconnected_standby_acknowledges_nothing() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2_e1").await;

        // Make the standby synchronous, which changes nothing the second time. It then acknowledges a commit.
        assert!(
            primary
                .pg
                .reloader()
                .reconfigure(&with_sync_names("ANY 1 (n2_e1)"))
                .await
                .unwrap()
        );
        assert!(
            !primary
                .pg
                .reloader()
                .reconfigure(&with_sync_names("ANY 1 (n2_e1)"))
                .await
                .unwrap()
        );
        primary
            .pg
            .promotion()
            .write_epoch_row(Epoch(1), TIMEOUT)
            .await
            .unwrap();
        let flushed = primary.pg.checkpoints().current_wal_flush().await.unwrap();
        standby.until_standby(|view| view.position.lsn >= flushed).await;

        // Disconnect the standby. The next commit times out, and the standby's position no longer moves.

        let disconnected_at = standby
            .pg
            .standby()
            .disconnect_upstream(&conf(None))
            .await
            .unwrap();
        assert!(
            disconnected_at.lsn >= flushed,
            "{disconnected_at} is before {flushed}"
        );
        assert_eq!(disconnected_at.timeline, TimelineId(2));
        let error = primary
            .pg
            .promotion()
            .write_epoch_row(Epoch(2), Duration::from_secs(1))
            .await
            .unwrap_err();
        assert!(matches!(error, PgError::Deadline { .. }), "{error}");
        let view = standby.until_standby(|_| true).await;
        assert_eq!(
            (view.position, view.upstream, view.receiver),
            (disconnected_at, None, None)
        );

        // Disconnecting is rejected if the new configuration still has an upstream.
        assert!(
            standby
                .pg
                .standby()
                .disconnect_upstream(&conf(Some(primary.upstream("x"))))
                .await
                .is_err()
        );

        // A canceled wait is not an acknowledgment either, although the server reports success.
        let pg = primary.pg.clone();
        let waiting = tokio::spawn(async move { pg.promotion().write_epoch_row(Epoch(3), TIMEOUT).await });
        let cancel = "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query = 'COMMIT'";
        while !waiting.is_finished() {
            primary.pg.sessions().run_sql(cancel).await.unwrap();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let error = waiting.await.unwrap().unwrap_err();
        assert!(matches!(error, PgError::NotAcknowledged { .. }), "{error}");
    });
}

#[test]
fn a_paused_replay_does_not_keep_the_receiver_alive() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        standby
            .pg
            .sessions()
            .run_sql("SELECT pg_wal_replay_pause()")
            .await
            .unwrap();
        primary
            .pg
            .sessions()
            .run_sql("INSERT INTO public.t SELECT generate_series(1, 1000)")
            .await
            .unwrap();
        let flushed = primary.pg.checkpoints().current_wal_flush().await.unwrap();
        let view = standby
            .until_standby(|view| view.position.lsn >= flushed && view.replay_paused)
            .await;
        assert!(view.replay < view.position.lsn);
        let disconnected_at = standby
            .pg
            .standby()
            .disconnect_upstream(&conf(None))
            .await
            .unwrap();
        assert!(disconnected_at.lsn >= flushed);
    });
}

#[test]
fn a_receiver_that_is_still_connecting_does_not_survive_the_disconnection() {
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;
    /// Returns the child of `postmaster` whose title has `name`.
    fn child(postmaster: Pid, name: &str) -> Option<Pid> {
        let read = |file: String| std::fs::read_to_string(file).unwrap_or_default();
        let children = read(format!("/proc/{postmaster}/task/{postmaster}/children"));
        let mut pids = children.split_whitespace();
        let found = pids.find(|pid| read(format!("/proc/{pid}/cmdline")).contains(name));
        found.map(|pid| Pid::from_raw(pid.parse().unwrap()))
    }
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        let [upstream, postmaster] =
            [&primary, &standby].map(|node| Pid::from_raw(node.pg.postmaster().borrow().unwrap()));

        // The primary accepts no connection for now, so the next receiver waits with the password that it has read.
        kill(upstream, Signal::SIGSTOP).unwrap();
        let first = child(postmaster, "walreceiver").unwrap();
        kill(first, Signal::SIGTERM).unwrap();
        let connecting = async {
            while child(postmaster, "walreceiver").is_none_or(|pid| pid == first) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, connecting).await.unwrap();
        // This stands for a startup process that waits for its disk.
        let startup = child(postmaster, "startup").unwrap();
        kill(startup, Signal::SIGSTOP).unwrap();

        let position = standby.pg.standby().disconnect_upstream(&conf(None)).await;
        let survivor = child(postmaster, "walreceiver");
        kill(startup, Signal::SIGCONT).unwrap();
        kill(upstream, Signal::SIGCONT).unwrap();
        assert_eq!(survivor, None, "the standby has reported {position:?}");
    });
}

#[test]
fn a_promotion_takes_the_timeline_that_was_reserved() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let first = fixture.standby_of(&primary, "n2").await;
        let second = fixture.standby_of(&primary, "n3").await;
        let end = primary.pg.checkpoints().current_wal_flush().await.unwrap();
        second.until_standby(|view| view.position.lsn >= end).await;
        first.until_standby(|view| view.position.lsn >= end).await;
        // A promotion to the current timeline is rejected, and the server remains a standby.
        let error = first
            .pg
            .promotion()
            .promote(TimelineId(2), None, TIMEOUT)
            .await
            .unwrap_err();
        assert!(matches!(error, PgError::Timeline { .. }), "{error}");
        first.until_standby(|_| true).await;

        primary.pg.killer().kill(TIMEOUT).unwrap();
        // After the primary has died, the standby skips to timeline 6. Repeating the promotion changes nothing.
        let position = first
            .pg
            .promotion()
            .promote(TimelineId(6), None, TIMEOUT)
            .await
            .unwrap();
        assert_eq!(position.timeline, TimelineId(6));
        assert_eq!(
            first
                .pg
                .promotion()
                .promote(TimelineId(6), None, TIMEOUT)
                .await
                .unwrap()
                .timeline,
            TimelineId(6)
        );
        let view = first.until_primary(|_| true).await;
        assert_eq!(
            view.history.switches.last().map(|switch| switch.timeline),
            Some(TimelineId(2))
        );

        // The other standby follows across the skipped timeline numbers.
        second
            .pg
            .reloader()
            .reconfigure(&conf(Some(first.upstream("n3"))))
            .await
            .unwrap();
        first
            .pg
            .sessions()
            .run_sql("INSERT INTO public.t VALUES (1)")
            .await
            .unwrap();
        let end = first.pg.checkpoints().current_wal_flush().await.unwrap();
        let view = second.until_standby(|view| view.replay >= end).await;
        assert_eq!(view.position.timeline, TimelineId(6));
        // A new copy also follows, and can be promoted in turn.
        let third = fixture.standby_of(&first, "n4").await;
        assert_eq!(
            third
                .pg
                .promotion()
                .promote(TimelineId(9), None, TIMEOUT)
                .await
                .unwrap()
                .timeline,
            TimelineId(9)
        );
    });
}

#[test]
fn standby_without_upstream_reports_end_of_wal() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        primary
            .pg
            .sessions()
            .run_sql("INSERT INTO public.t SELECT generate_series(1, 200000)")
            .await
            .unwrap();
        let end = primary.pg.checkpoints().current_wal_flush().await.unwrap();
        let before = standby
            .until_standby(|view| view.position.lsn >= end)
            .await
            .position;
        standby.pg.killer().kill(TIMEOUT).unwrap();
        standby.pg.lifecycle().start(&conf(None)).await.unwrap();
        // The first observation must already report the final position.
        let view = standby.until_standby(|_| true).await;
        assert_eq!(view.position, before);
    });
}

#[test]
fn a_slot_that_was_created_just_before_a_demotion_follows_the_new_primarys() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        node.value("SELECT pg_create_physical_replication_slot('receiver', true)")
            .await;
        node.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
        let on_new_primary = BTreeMap::new();
        let slots = node.pg.slots();
        slots
            .maintain_slots(&BTreeMap::new(), Some(&on_new_primary))
            .await
            .unwrap();
        assert_eq!(slots.list().await.unwrap().len(), 0);
    });
}

#[test]
fn a_base_backup_of_a_standby_cannot_log_in_under_its_name() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        let copy = fixture.node("copy");
        let source = standby.upstream("copy");
        copy.pg.data_copy().base_backup(&source, |_, _| {}).await.unwrap();
        let conninfo = standby.value("SHOW primary_conninfo").await;
        let passfile = conninfo.split(' ').find_map(|it| it.strip_prefix("passfile="));
        // The WAL receiver resolves the path from its own data directory.
        let passfile = passfile.expect("a password file");
        assert!(standby.pg.data_dir().join(passfile).exists(), "{conninfo}");
        assert!(!copy.pg.data_dir().join(passfile).exists(), "{conninfo}");
    });
}

#[test]
fn manages_own_slots_and_ignores_others() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        standby
            .pg
            .sessions()
            .run_sql("SELECT pg_create_physical_replication_slot('somebody_else')")
            .await
            .unwrap();
        // The agent's slots have the prefix `pgctl_`. Each maps to the position to advance it to, if any.
        let mut wanted: BTreeMap<String, Option<Lsn>> =
            [("pgctl_a".to_owned(), None), ("pgctl_b".to_owned(), None)].into();
        standby.pg.slots().ensure_slots(&wanted).await.unwrap();
        standby.pg.slots().ensure_slots(&wanted).await.unwrap();
        let restart_lsn_of = |slots: &[agent_postgres::SlotView], name: &str| {
            slots
                .iter()
                .find(|slot| slot.name == name)
                .map(|slot| slot.restart_lsn)
        };
        let before = standby.pg.slots().list().await.unwrap();
        assert_eq!(before.len(), 3);
        primary
            .pg
            .sessions()
            .run_sql("INSERT INTO public.t VALUES (1)")
            .await
            .unwrap();
        let target = primary.pg.checkpoints().current_wal_flush().await.unwrap();
        standby.until_standby(|view| view.replay >= target).await;
        // Advance one slot to the replayed position, and try to advance the other far beyond it.
        let far = Lsn(target.0 + (1 << 40));
        wanted.insert("pgctl_a".to_owned(), Some(target));
        wanted.insert("pgctl_b".to_owned(), Some(far));
        standby.pg.slots().ensure_slots(&wanted).await.unwrap();
        let moved = standby.pg.slots().list().await.unwrap();
        assert_eq!(restart_lsn_of(&moved, "pgctl_a"), Some(Some(target)));
        let restart_lsn_of_b = restart_lsn_of(&moved, "pgctl_b").flatten().unwrap();
        assert!(
            restart_lsn_of_b >= target && restart_lsn_of_b < far,
            "{restart_lsn_of_b} was moved beyond what is replayed"
        );
        // A slot never moves backward, and a slot that is no longer wanted is dropped.
        wanted.insert("pgctl_a".to_owned(), Some(Lsn(1)));
        wanted.remove("pgctl_b");
        standby.pg.slots().ensure_slots(&wanted).await.unwrap();
        let after = standby.pg.slots().list().await.unwrap();
        assert_eq!(restart_lsn_of(&after, "pgctl_a"), Some(Some(target)));
        assert_eq!(restart_lsn_of(&after, "pgctl_b"), None);
        assert!(restart_lsn_of(&after, "somebody_else").is_some());

        // A name without the prefix is rejected.
        assert!(
            standby
                .pg
                .slots()
                .ensure_slots(&[("mine".to_owned(), None)].into())
                .await
                .is_err()
        );
    });
}

#[test]
fn lost_slot_is_recreated() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let wanted = [("pgctl_a".to_owned(), None)].into();
        primary.pg.slots().ensure_slots(&wanted).await.unwrap();
        let small = ServerConf {
            slot_budget_bytes: 1 << 20,
            ..conf(None)
        };
        primary.pg.reloader().reconfigure(&small).await.unwrap();
        let lost = async |node: &Node| node.pg.slots().list().await.unwrap()[0].lost;
        // Write more WAL than `wal_keep_size` retains regardless of slots.
        for _ in 0..40 {
            if lost(&primary).await {
                break;
            }
            let fill = "SELECT pg_logical_emit_message(false, 'fill', repeat('x', 8000000)), pg_switch_wal()";
            for _ in 0..4 {
                primary.pg.sessions().run_sql(fill).await.unwrap();
            }
            primary.pg.checkpoints().checkpoint().await.unwrap();
        }
        assert!(lost(&primary).await, "the slot was kept beyond its budget");
        primary.pg.slots().ensure_slots(&wanted).await.unwrap();
        let slots = primary.pg.slots().list().await.unwrap();
        assert!(!slots[0].lost && slots[0].restart_lsn.is_some(), "{slots:?}");
    });
}

#[test]
fn sync_change_does_not_wait_for_hung_standby() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let first = fixture.standby_of(&primary, "a").await;
        let second = fixture.standby_of(&primary, "b").await;
        primary
            .pg
            .reloader()
            .reconfigure(&with_sync_names("ANY 2 (a, b)"))
            .await
            .unwrap();
        primary
            .until_primary(|view| {
                view.standbys
                    .iter()
                    .filter(|it| it.sync_state == "quorum")
                    .count()
                    == 2
            })
            .await;
        // Freeze the WAL receiver of `b`. Removing `b` from the synchronous set, and a commit after that, must still
        // finish.
        let receiver: i32 = second
            .value("SELECT pid FROM pg_stat_wal_receiver")
            .await
            .parse()
            .unwrap();
        let receiver = nix::unistd::Pid::from_raw(receiver);
        nix::sys::signal::kill(receiver, nix::sys::signal::Signal::SIGSTOP).unwrap();
        primary
            .pg
            .reloader()
            .reconfigure(&with_sync_names("ANY 1 (a)"))
            .await
            .unwrap();
        primary
            .pg
            .promotion()
            .write_epoch_row(Epoch(1), TIMEOUT)
            .await
            .unwrap();
        nix::sys::signal::kill(receiver, nix::sys::signal::Signal::SIGCONT).unwrap();
        let in_set = |name: &str, state: &str, view: &agent_core::view::PrimaryView| {
            view.standbys
                .iter()
                .any(|standby| standby.application_name == name && standby.sync_state == state)
        };
        primary
            .until_primary(|view| in_set("a", "quorum", view) && in_set("b", "async", view))
            .await;
        drop(first);
    });
}

#[test]
fn a_standby_tries_its_other_upstreams() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let (standby, stopped) = (fixture.node("n2"), fixture.node("n3"));
        let running = primary.upstream("copy");
        standby
            .pg
            .data_copy()
            .base_backup(&running, |_, _| {})
            .await
            .unwrap();
        // The first upstream is not running, so the standby must stream from the second. It still reports the first.
        let with_fallback = ServerConf {
            other_upstreams: vec![(running.host, running.port)],
            ..conf(Some(stopped.upstream("n2")))
        };
        standby.pg.lifecycle().start(&with_fallback).await.unwrap();
        assert_eq!(standby.until_streaming().await.upstream, with_fallback.upstream);
    });
}
