//! Tests the diagnosis of why a standby does not stream. It is reported as `not_streaming`, whose `answer` is the
//! result of a test connection to the upstream server.
//!
//! Each test runs against real servers of every installed PostgreSQL version. `fixture.primary("n1", 2)` starts a
//! primary named n1 on timeline 2. `conf(None)` is a configuration without an upstream server.

use crate::fixture::{Fixture, Node, TIMEOUT, conf, on_each_version};
use agent_core::ids::Epoch;
use agent_core::streaming_diagnosis::{StreamingDiagnosis, UpstreamAnswer, UpstreamSlotState};
use agent_core::view::Server;
use agent_postgres::{CommitProbe, ServerConf, StopMode};
use pg_formats::TimelineId;
use std::path::{Path, PathBuf};
use std::time::Duration;

async fn wait_for_diagnosis(
    node: &Node,
    what: &str,
    condition: impl Fn(&StreamingDiagnosis) -> bool,
) -> StreamingDiagnosis {
    let observation = node
        .until(what, |observation| {
            observation.not_streaming.as_ref().is_some_and(&condition)
        })
        .await;
    observation
        .not_streaming
        .expect("the condition matched a diagnosis")
}

fn refused_with(code: &str) -> impl Fn(&StreamingDiagnosis) -> bool {
    move |diagnosis| matches!(&diagnosis.answer, Some(UpstreamAnswer::Refused { sqlstate, .. }) if sqlstate == code)
}

/// Terminates all WAL senders. Standbys reconnect immediately if they can.
async fn disconnect_standbys(primary: &Node) {
    let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";
    primary.pg.sessions().run_sql(terminate).await.unwrap();
}

/// Returns the node's WAL segments, oldest first. They are the files in `pg_wal` whose names have 24 characters.
fn wal_segment_files(node: &Node) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(node.config.data_dir.join("pg_wal")).unwrap();
    let mut all: Vec<PathBuf> = entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.file_name().is_some_and(|name| name.len() == 24))
        .collect();
    all.sort();
    all
}

async fn stop_server(node: &Node) {
    node.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
    node.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
}

#[test]
fn reports_rejected_login_by_sqlstate() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        assert_eq!(standby.pg.observer().observe().await.not_streaming, None);
        // Break the replication role in three ways, each with its own SQLSTATE. `ensure_roles` repairs the role.
        for (change, code) in [
            ("PASSWORD 'another'", "28P01"),
            ("NOREPLICATION", "42501"),
            ("NOLOGIN", "28000"),
        ] {
            let change = format!("ALTER ROLE pgctl_replication {change}");
            primary.pg.sessions().run_sql(&change).await.unwrap();
            disconnect_standbys(&primary).await;
            wait_for_diagnosis(&standby, code, refused_with(code)).await;
            primary.pg.roles().ensure_roles().await.unwrap();
            standby
                .until("it streams again", |observation| {
                    observation.not_streaming.is_none()
                })
                .await;
        }
    });
}

/// The standby's upstream first lacks its slot, then belongs to another cluster, and finally is down.
#[test]
fn reports_missing_slot_and_wrong_upstream() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let other_cluster = fixture.primary("n9", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        let with_slot = |node: &Node| ServerConf {
            slot: Some("pgctl_n2".to_owned()),
            ..conf(Some(node.upstream("n2")))
        };
        standby
            .pg
            .reloader()
            .reconfigure(&with_slot(&primary))
            .await
            .unwrap();
        let diagnosis =
            wait_for_diagnosis(&standby, "a missing slot", |diagnosis| diagnosis.slot.is_some()).await;
        assert_eq!(
            (diagnosis.answer, diagnosis.slot),
            (Some(UpstreamAnswer::Streams), Some(UpstreamSlotState::Missing))
        );
        let slots = [("pgctl_n2".to_owned(), None)].into();
        primary.pg.slots().ensure_slots(&slots).await.unwrap();
        standby
            .until("it streams again", |observation| {
                observation.not_streaming.is_none()
            })
            .await;

        standby
            .pg
            .reloader()
            .reconfigure(&with_slot(&other_cluster))
            .await
            .unwrap();
        let foreign = |diagnosis: &StreamingDiagnosis| {
            matches!(diagnosis.answer, Some(UpstreamAnswer::OtherCluster { .. }))
        };
        wait_for_diagnosis(&standby, "a diagnosis of another cluster", foreign).await;

        other_cluster.pg.killer().kill(TIMEOUT).unwrap();
        let is_unreachable = |diagnosis: &StreamingDiagnosis| {
            matches!(diagnosis.answer, Some(UpstreamAnswer::Unreachable { .. }))
        };
        wait_for_diagnosis(&standby, "a diagnosis of an unreachable upstream", is_unreachable).await;
    });
}

/// Recent minor versions wait for such an upstream, and their WAL receiver has the status `streaming` meanwhile.
#[test]
fn reports_an_upstream_that_has_less_wal() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let behind = fixture.standby_of(&primary, "n2").await;
        let standby = fixture.standby_of(&primary, "n3").await;
        behind.pg.reloader().reconfigure(&conf(None)).await.unwrap();
        behind.until_standby(|view| view.receiver.is_none()).await;
        for sql in ["CREATE ROLE r", "SELECT pg_switch_wal()", "DROP ROLE r"] {
            primary.pg.sessions().run_sql(sql).await.unwrap();
        }
        standby
            .until_replayed(primary.until_primary(|_| true).await.position)
            .await;

        let cascading = conf(Some(behind.upstream("n3")));
        standby.pg.reloader().reconfigure(&cascading).await.unwrap();
        let is_refused = |diagnosis: &StreamingDiagnosis| matches!(&diagnosis.answer, Some(UpstreamAnswer::StreamingRefused { why, .. }) if why.contains("ahead"));
        wait_for_diagnosis(&standby, "a diagnosis of an upstream that is behind", is_refused).await;
        standby
            .until_standby(|view| !view.receiver.as_ref().is_some_and(|it| it.streaming))
            .await;
    });
}

/// Starts a standby of `primary` with one additional setting.
async fn start_standby_with_setting(
    fixture: &Fixture,
    primary: &Node,
    name: &str,
    setting: (&str, &str),
) -> Node {
    let mut config = fixture.config(name);
    config
        .parameters
        .insert(setting.0.to_owned(), setting.1.to_owned());
    let node = Node::open(config);
    let from = primary.upstream("copy");
    node.pg.data_copy().base_backup(&from, |_, _| {}).await.unwrap();
    node.pg
        .lifecycle()
        .start(&conf(Some(primary.upstream(name))))
        .await
        .unwrap();
    node.until_streaming().await;
    node
}

#[test]
fn reports_delayed_and_paused_replay() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let delayed =
            start_standby_with_setting(&fixture, &primary, "n2", ("recovery_min_apply_delay", "1h")).await;
        let paused = fixture.standby_of(&primary, "n3").await;
        paused
            .pg
            .sessions()
            .run_sql("SELECT pg_wal_replay_pause()")
            .await
            .unwrap();
        primary
            .pg
            .sessions()
            .run_sql("INSERT INTO public.t VALUES (1)")
            .await
            .unwrap();
        let end = primary.pg.checkpoints().current_wal_flush().await.unwrap();
        for node in [&delayed, &paused] {
            node.until_standby(|view| view.position.lsn >= end).await;
        }
        disconnect_standbys(&primary).await;
        for (node, event) in [(&delayed, "RecoveryApplyDelay"), (&paused, "RecoveryPause")] {
            let waits =
                |diagnosis: &StreamingDiagnosis| diagnosis.replay_wait_event.as_deref() == Some(event);
            wait_for_diagnosis(node, event, waits).await;
        }
        paused
            .pg
            .sessions()
            .run_sql("SELECT pg_wal_replay_resume()")
            .await
            .unwrap();
        paused
            .until_replayed(primary.until_primary(|_| true).await.position)
            .await;
    });
}

#[test]
fn reports_low_limits_and_restart_fixes_them() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        if primary.pg.version_num() < 140_000 {
            // Before version 14, the standby exits instead of pausing its replay.
            return;
        }
        let standby = fixture.standby_of(&primary, "n2").await;
        stop_server(&primary).await;
        // Restart the primary with a higher `max_connections`. It starts as a standby, so it must be promoted again.
        let mut config = primary.config.clone();
        config
            .parameters
            .insert("max_connections".to_owned(), "77".to_owned());
        drop(primary);
        let primary = Node::open(config);
        primary.pg.lifecycle().start(&conf(None)).await.unwrap();
        primary.until_standby(|_| true).await;
        primary
            .pg
            .promotion()
            .promote(TimelineId(3), None, TIMEOUT)
            .await
            .unwrap();
        let diagnosis = wait_for_diagnosis(&standby, "a diagnosis of a limit that is too low", |diagnosis| {
            !diagnosis.too_low.is_empty()
        })
        .await;
        assert_eq!(
            diagnosis.too_low,
            ["max_connections is 40 here and 77 on the primary"]
        );
        // After a restart, the standby has the higher limit and replays again.
        stop_server(&standby).await;
        standby
            .pg
            .lifecycle()
            .start(&conf(Some(primary.upstream("n2"))))
            .await
            .unwrap();
        standby
            .until_replayed(primary.until_primary(|_| true).await.position)
            .await;
        assert_eq!(standby.value("SHOW max_connections").await, "77");
    });
}

/// Returns the commands for an archive in a directory. `push` archives a file. `follow`, `exact` and `recover` are
/// three variants of the restore command, of which the diagnosis uses `exact` to look for a particular file.
///
/// Exit status 1 means that the file is absent. If `broken`, a fetch fails with another status, which does not reveal
/// whether the file exists.
fn archive_commands(dir: &Path, broken: bool) -> agent_ports::WalCommands {
    let file = dir.join("%f").display().to_string();
    let exact = if broken {
        "exit 200".to_owned()
    } else {
        format!("if [ -f {file} ]; then cp {file} %p; else exit 1; fi")
    };
    let not_found = "exit 1".to_owned();
    agent_ports::WalCommands {
        push: "exit 0".to_owned(),
        follow: not_found.clone(),
        // Of the three restore commands, only this one reads the directory.
        exact,
        recover: not_found,
    }
}

#[test]
fn searches_archive_for_removed_wal() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        stop_server(&standby).await;
        let archive_dir = primary.config.state_dir.join("away");
        std::fs::create_dir(&archive_dir).unwrap();
        crate::fixture::make_world_readable(&archive_dir);
        // Move the WAL that the stopped standby needs from the primary to the archive directory.
        let initial_segment_count = wal_segment_files(&primary).len();
        for _ in 0..3 {
            let fill = "SELECT pg_logical_emit_message(false, 'fill', 'x'), pg_switch_wal()";
            primary.pg.sessions().run_sql(fill).await.unwrap();
        }
        primary.pg.checkpoints().checkpoint().await.unwrap();
        for segment in wal_segment_files(&primary).iter().take(initial_segment_count + 1) {
            std::fs::rename(segment, archive_dir.join(segment.file_name().unwrap())).unwrap();
        }
        let standby_conf = conf(Some(primary.upstream("n2")));
        let supports_archive_search = standby.pg.version_num() >= 140_000;
        let mut config = standby.config.clone();
        drop(standby);
        // Each case has the standby's WAL commands, and whether the diagnosis finds the removed WAL in the archive
        // (`elsewhere`). `None` means that this is unknown. Before version 14, the archive is not searched.
        let cases = [
            // No archive is configured.
            (None, Some(false)),
            // The archive has the WAL.
            (
                Some(archive_commands(&archive_dir, false)),
                Some(supports_archive_search),
            ),
            // The archive is broken.
            (
                Some(archive_commands(&archive_dir, true)),
                if supports_archive_search {
                    None
                } else {
                    Some(false)
                },
            ),
            // The archive works but lacks the WAL.
            (Some(archive_commands(Path::new("/nowhere"), false)), Some(false)),
        ];
        for (commands, expected) in cases {
            config.wal_commands = commands;
            let standby = Node::open(config.clone());
            standby.pg.lifecycle().start(&standby_conf).await.unwrap();
            let removed = |diagnosis: &StreamingDiagnosis| {
                matches!(diagnosis.answer, Some(UpstreamAnswer::WalRemoved { .. }))
            };
            let diagnosis = wait_for_diagnosis(&standby, "removed WAL", removed).await;
            let Some(UpstreamAnswer::WalRemoved { elsewhere, .. }) = diagnosis.answer else {
                unreachable!("just matched")
            };
            assert_eq!(elsewhere, expected);
            stop_server(&standby).await;
        }

        // Without the WAL since its last checkpoint, the server never accepts connections. Its replay position
        // (`replays`) is still reported.
        let standby = Node::open(config);
        for segment in wal_segment_files(&standby) {
            std::fs::remove_file(segment).unwrap();
        }
        standby.pg.lifecycle().start(&standby_conf).await.unwrap();
        let stuck = standby
            .until("a diagnosis of removed WAL", |observation| {
                let diagnosis = observation.not_streaming.as_ref();
                diagnosis.is_some_and(|diagnosis| {
                    matches!(diagnosis.answer, Some(UpstreamAnswer::WalRemoved { .. }))
                })
            })
            .await;
        assert!(matches!(stuck.server, Server::Starting { .. }));
        assert!(
            stuck
                .not_streaming
                .is_some_and(|diagnosis| diagnosis.replays.is_some())
        );
    });
}

#[test]
fn concurrent_first_commits_do_not_conflict() {
    on_each_version(|fixture| async move {
        for round in 0..3 {
            let primary = fixture.primary(&format!("n{round}"), 2).await;
            // `write_epoch_row` is the first commit of a new primary. Here it runs concurrently with commit probes,
            // the test commits with which the agent checks a primary. None of them may fail.
            let commits = (1..=6).map(|epoch| {
                let pg = primary.pg.clone();
                tokio::spawn(async move {
                    pg.promotion()
                        .write_epoch_row(Epoch(epoch), TIMEOUT)
                        .await
                        .map(drop)
                })
            });
            let probes = (0..3).map(|_| {
                let pg = primary.pg.clone();
                tokio::spawn(async move { CommitProbe::default().probe(&pg, Duration::from_secs(30)).await })
            });
            let (commits, probes): (Vec<_>, Vec<_>) = (commits.collect(), probes.collect());
            for commit in commits {
                commit.await.unwrap().unwrap();
            }
            for probe in probes {
                assert_eq!(probe.await.unwrap(), agent_postgres::ProbeOutcome::Answered);
            }
        }
    });
}
