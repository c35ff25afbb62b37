//! Tests the thresholds of the assessment, and what it knows about the backups.

use super::assessment::Scene;
use super::fixture::{N1, N2};
use crate::{Backups, assess};
use agent_core::probe_results::{Connections, Disk};
use agent_core::time::WallTime;
use agent_core::view::Server;
use agent_core::view::{ArchiveReport, Recoverable};
use pg_formats::Lsn;

fn has(id: &str, change: impl FnOnce(&mut Scene)) -> bool {
    let problems = assess(&Scene::after(change).evidence()).problems;
    problems.iter().any(|problem| problem.id == id)
}

#[test]
fn each_limit_is_a_problem_from_its_threshold_on() {
    for (free_bytes, expected) in [(Some(99), true), (Some(100), false), (None, false)] {
        let disk = Disk {
            free_bytes,
            total_bytes: 1000,
            ..Disk::default()
        };
        assert_eq!(
            has("disk-nearly-full", |it| it.pg(N2).probes.disks = vec![disk]),
            expected
        );
    }
    for (used, expected) in [(90, false), (91, true)] {
        let connections = Some(Connections { used, limit: 100 });
        assert_eq!(
            has("connections-nearly-used", |it| it.pg(N1).probes.connections =
                connections),
            expected
        );
    }
    for (mib, expected) in [(255, false), (257, true)] {
        let write = |scene: &mut Scene| {
            if let Server::Primary(primary) = &mut scene.pg(N1).server {
                primary.position.lsn = Lsn(mib << 20);
            }
        };
        assert_eq!(has("standby-behind", write), expected);
    }
}

/// Gives each node a repository, in which the primary has found a backup of time 0 on `day`.
pub(super) fn list_backups(scene: &mut Scene, day: u64) {
    for (_, report) in scene.reports.values_mut() {
        report.archive = Some(ArchiveReport::default());
    }
    scene.report(N1).archive = Some(ArchiveReport {
        missing_segments: Some(0),
        listed_at: Some(WallTime(day * 86_400_000)),
        recoverable: Some(Recoverable {
            from: WallTime(0),
            to: None,
            backups: vec![WallTime(0)],
        }),
        ..ArchiveReport::default()
    });
}

#[test]
fn a_backup_is_old_once_no_schedule_explains_its_age() {
    // Day 0 is a Thursday, so the weekly backup is due on day 6.
    for (schedule, day, expected) in [
        ("", 2, false),
        ("", 3, true),
        ("0 0 * * 3", 7, false),
        ("0 0 * * 3", 8, true),
    ] {
        let change = |it: &mut Scene| {
            it.state.settings.backup_schedule = schedule.to_owned();
            list_backups(it, day);
        };
        assert_eq!(has("backup-old", change), expected, "{schedule} {day}");
    }
}

#[test]
fn a_new_primary_relies_on_a_recent_listing_until_it_has_tried_its_own() {
    for (age_s, has_failed, is_unknown) in [(5, false, false), (5, true, true), (1000, false, true)] {
        let promote = |scene: &mut Scene| {
            list_backups(scene, 1);
            let own = ArchiveReport {
                search_failed: has_failed,
                ..ArchiveReport::default()
            };
            scene.report(N2).archive = scene.report(N1).archive.replace(own).map(|listed| ArchiveReport {
                missing_segments: None,
                had_gaps: true,
                listing_age_s: Some(age_s),
                ..listed
            });
        };
        assert_eq!(
            has("backups-unknown", promote),
            is_unknown,
            "{age_s} {has_failed}"
        );
        assert_eq!(has("archive-gaps", promote), !is_unknown, "{age_s} {has_failed}");
    }
}

#[test]
fn an_overdue_count_of_the_waiting_wal_is_a_problem() {
    for (age_ms, expected) in [(1_000, false), (61_000, true)] {
        let counted = ArchiveReport {
            counted_at: Some(WallTime(0)),
            ..ArchiveReport::default()
        };
        let send = |scene: &mut Scene| scene.report(N2).archive = Some(counted.sent_at(WallTime(age_ms)));
        assert_eq!(has("archiving-late", send), expected);
    }
}

#[test]
fn backups_are_none_only_on_evidence() {
    let known = |change: fn(&mut Scene)| {
        let mut scene = Scene::after(|it| list_backups(it, 1));
        change(&mut scene);
        assess(&scene.evidence())
    };
    assert!(matches!(known(|_| ()).backups, Backups::Current(_)));
    let silent = known(|it| it.silence(N1));
    assert_eq!(
        (silent.backups.as_of(), silent.slots),
        (Some(WallTime(86_400_000)), None)
    );
    assert_eq!(known(|it| drop(it.reports.remove(&N1))).backups, Backups::Unknown);
    let unlisted = known(|it| it.report(N1).archive = Some(ArchiveReport::default()));
    assert_eq!(
        (unlisted.backups, unlisted.verdict),
        (Backups::Unknown, crate::Verdict::Unknown)
    );
    let empty = known(|it| {
        it.report(N1)
            .archive
            .iter_mut()
            .for_each(|it| it.recoverable = None)
    });
    assert_eq!(empty.backups, Backups::None);
}
