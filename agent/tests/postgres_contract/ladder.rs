//! Tests the diagnosis of why a standby does not stream, against real servers.

use crate::bench::{Bench, Node, PATIENCE, conf, on_each_version};
use agent_core::ids::Epoch;
use agent_core::not_streaming::{Answer, NotStreaming, Slot};
use agent_core::pg::TimelineId;
use agent_core::view::Server;
use agent_postgres::{CommitPulse, ServerConf, StopMode};
use std::path::{Path, PathBuf};
use std::time::Duration;

async fn until_found(node: &Node, what: &str, fits: impl Fn(&NotStreaming) -> bool) -> NotStreaming {
    let seen = node
        .until(what, |seen| seen.not_streaming.as_ref().is_some_and(&fits))
        .await;
    seen.not_streaming.expect("it was just there")
}

fn refused_with(code: &str) -> impl Fn(&NotStreaming) -> bool {
    move |found| matches!(&found.answer, Some(Answer::Refused { sqlstate, .. }) if sqlstate == code)
}

/// Terminates all WAL senders. Standbys reconnect immediately if they can.
async fn hang_up(primary: &Node) {
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";
    primary.pg.run_sql(end).await.unwrap();
}

fn segments(node: &Node) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(node.config.data_dir.join("pg_wal")).unwrap();
    let mut all: Vec<PathBuf> = entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.file_name().is_some_and(|name| name.len() == 24))
        .collect();
    all.sort();
    all
}

async fn stopped(node: &Node) {
    node.pg.stop(StopMode::Fast, PATIENCE).await.unwrap();
    node.pg.wait_exit(PATIENCE).await.unwrap();
}

#[test]
fn a_refused_login_is_told_by_its_code_and_ends_when_the_roles_are_right_again() {
    on_each_version(|bench| async move {
        let primary = bench.primary("n1", 2).await;
        let standby = bench.standby_of(&primary, "n2").await;
        assert_eq!(standby.pg.observe().await.not_streaming, None);
        for (change, code) in [
            ("PASSWORD 'another'", "28P01"),
            ("NOREPLICATION", "42501"),
            ("NOLOGIN", "28000"),
        ] {
            let change = format!("ALTER ROLE pgctl_replication {change}");
            primary.pg.run_sql(&change).await.unwrap();
            hang_up(&primary).await;
            until_found(&standby, code, refused_with(code)).await;
            primary.pg.ensure_roles().await.unwrap();
            standby
                .until("it streams again", |seen| seen.not_streaming.is_none())
                .await;
        }
    });
}

#[test]
fn who_answers_at_the_address_and_whether_the_slot_is_there_is_told() {
    on_each_version(|bench| async move {
        let primary = bench.primary("n1", 2).await;
        let stranger = bench.primary("n9", 2).await;
        let standby = bench.standby_of(&primary, "n2").await;
        let with_slot = |node: &Node| ServerConf {
            slot: Some("pgctl_n2".to_owned()),
            ..conf(Some(node.upstream("n2")))
        };
        standby.pg.reconfigure(&with_slot(&primary)).await.unwrap();
        let found = until_found(&standby, "a missing slot", |found| found.slot.is_some()).await;
        assert_eq!(
            (found.answer, found.slot),
            (Some(Answer::Streams), Some(Slot::Missing))
        );
        let slots = [("pgctl_n2".to_owned(), None)].into();
        primary.pg.ensure_slots(&slots).await.unwrap();
        standby
            .until("it streams again", |seen| seen.not_streaming.is_none())
            .await;

        standby.pg.reconfigure(&with_slot(&stranger)).await.unwrap();
        let foreign = |found: &NotStreaming| matches!(found.answer, Some(Answer::Foreign { .. }));
        until_found(&standby, "a stranger", foreign).await;

        stranger.pg.killer().kill(PATIENCE).unwrap();
        let nobody = |found: &NotStreaming| matches!(found.answer, Some(Answer::Unreachable { .. }));
        until_found(&standby, "nobody", nobody).await;
    });
}

/// Starts a standby of `primary` with one additional setting.
async fn copy_with(bench: &Bench, primary: &Node, name: &str, setting: (&str, &str)) -> Node {
    let mut config = bench.config(name);
    config
        .parameters
        .insert(setting.0.to_owned(), setting.1.to_owned());
    let node = Node::open(config);
    let from = primary.upstream("copy");
    node.pg.base_backup(&from, |_, _| {}).await.unwrap();
    node.pg.start(&conf(Some(primary.upstream(name)))).await.unwrap();
    node.until_streaming().await;
    node
}

#[test]
fn a_replay_that_waits_by_order_is_told_from_one_that_cannot_go_on() {
    on_each_version(|bench| async move {
        let primary = bench.primary("n1", 2).await;
        let late = copy_with(&bench, &primary, "n2", ("recovery_min_apply_delay", "1h")).await;
        let paused = bench.standby_of(&primary, "n3").await;
        paused.pg.run_sql("SELECT pg_wal_replay_pause()").await.unwrap();
        primary
            .pg
            .run_sql("INSERT INTO public.t VALUES (1)")
            .await
            .unwrap();
        let end = primary.pg.current_wal_flush().await.unwrap();
        for node in [&late, &paused] {
            node.until_standby(|view| view.position.lsn >= end).await;
        }
        hang_up(&primary).await;
        for (node, event) in [(&late, "RecoveryApplyDelay"), (&paused, "RecoveryPause")] {
            let waits = |found: &NotStreaming| found.replay_waits.as_deref() == Some(event);
            until_found(node, event, waits).await;
        }
        paused.pg.run_sql("SELECT pg_wal_replay_resume()").await.unwrap();
        paused
            .until_replayed(primary.until_primary(|_| true).await.position)
            .await;
    });
}

#[test]
fn settings_that_are_lower_than_the_primarys_are_named_and_a_start_mends_them() {
    on_each_version(|bench| async move {
        let primary = bench.primary("n1", 2).await;
        if primary.pg.version_num() < 140_000 {
            // Before version 14, the standby exits instead of pausing its replay.
            return;
        }
        let standby = bench.standby_of(&primary, "n2").await;
        stopped(&primary).await;
        let mut config = primary.config.clone();
        config
            .parameters
            .insert("max_connections".to_owned(), "77".to_owned());
        drop(primary);
        let primary = Node::open(config);
        primary.pg.start(&conf(None)).await.unwrap();
        primary.until_standby(|_| true).await;
        primary.pg.promote(TimelineId(3), PATIENCE).await.unwrap();
        let found = until_found(&standby, "too low", |found| !found.too_low.is_empty()).await;
        assert_eq!(
            found.too_low,
            ["max_connections is 40 here and 77 on the primary"]
        );
        stopped(&standby).await;
        standby
            .pg
            .start(&conf(Some(primary.upstream("n2"))))
            .await
            .unwrap();
        standby
            .until_replayed(primary.until_primary(|_| true).await.position)
            .await;
        assert_eq!(standby.value("SHOW max_connections").await, "77");
    });
}

/// Returns the commands for an archive in a directory. If `broken`, a fetch fails without saying whether the file
/// exists.
fn archive(folder: &Path, broken: bool) -> agent_ports::WalCommands {
    let file = folder.join("%f").display().to_string();
    let exact = if broken {
        "exit 200".to_owned()
    } else {
        format!("if [ -f {file} ]; then cp {file} %p; else exit 1; fi")
    };
    let nothing = "exit 1".to_owned();
    agent_ports::WalCommands {
        push: "exit 0".to_owned(),
        follow: nothing.clone(),
        exact,
        recover: nothing,
    }
}

#[test]
fn wal_that_is_gone_is_looked_for_elsewhere() {
    on_each_version(|bench| async move {
        let primary = bench.primary("n1", 2).await;
        let standby = bench.standby_of(&primary, "n2").await;
        stopped(&standby).await;
        let away = primary.config.state_dir.join("away");
        std::fs::create_dir(&away).unwrap();
        crate::bench::open_to_all(&away);
        let before = segments(&primary).len();
        for _ in 0..3 {
            let fill = "SELECT pg_logical_emit_message(false, 'fill', 'x'), pg_switch_wal()";
            primary.pg.run_sql(fill).await.unwrap();
        }
        primary.pg.checkpoint().await.unwrap();
        for segment in segments(&primary).iter().take(before + 1) {
            std::fs::rename(segment, away.join(segment.file_name().unwrap())).unwrap();
        }
        let upstream = conf(Some(primary.upstream("n2")));
        let restores = standby.pg.version_num() >= 140_000;
        let mut config = standby.config.clone();
        drop(standby);
        let cases = [
            (None, Some(false)),
            (Some(archive(&away, false)), Some(restores)),
            (
                Some(archive(&away, true)),
                if restores { None } else { Some(false) },
            ),
            (Some(archive(Path::new("/nowhere"), false)), Some(false)),
        ];
        for (commands, expected) in cases {
            config.wal_commands = commands;
            let standby = Node::open(config.clone());
            standby.pg.start(&upstream).await.unwrap();
            let removed = |found: &NotStreaming| matches!(found.answer, Some(Answer::WalRemoved { .. }));
            let found = until_found(&standby, "removed WAL", removed).await;
            let Some(Answer::WalRemoved { elsewhere, .. }) = found.answer else {
                unreachable!("just matched")
            };
            assert_eq!(elsewhere, expected);
            stopped(&standby).await;
        }

        // Without the WAL since its last checkpoint, the server never accepts connections. Its replay position is still
        // reported.
        let standby = Node::open(config);
        for segment in segments(&standby) {
            std::fs::remove_file(segment).unwrap();
        }
        standby.pg.start(&upstream).await.unwrap();
        let stuck = standby
            .until("stuck", |seen| {
                let found = seen.not_streaming.as_ref();
                found.is_some_and(|found| matches!(found.answer, Some(Answer::WalRemoved { .. })))
            })
            .await;
        assert_eq!(stuck.server, Server::Starting);
        assert!(stuck.not_streaming.is_some_and(|found| found.replays.is_some()));
    });
}

#[test]
fn the_first_rows_of_a_new_database_do_not_get_in_each_others_way() {
    on_each_version(|bench| async move {
        for round in 0..3 {
            let primary = bench.primary(&format!("n{round}"), 2).await;
            let rows = (1..=6).map(|epoch| {
                let pg = primary.pg.clone();
                tokio::spawn(async move { pg.write_epoch_row(Epoch(epoch), PATIENCE).await.map(drop) })
            });
            let beats = (0..3).map(|_| {
                let pg = primary.pg.clone();
                tokio::spawn(async move { CommitPulse::default().beat(&pg, Duration::from_secs(30)).await })
            });
            let (rows, beats): (Vec<_>, Vec<_>) = (rows.collect(), beats.collect());
            for row in rows {
                row.await.unwrap().unwrap();
            }
            for beat in beats {
                assert_eq!(beat.await.unwrap(), agent_postgres::Beat::Answered);
            }
        }
    });
}
