//! Tests that the assessment and the alert rules agree on resources that approach a limit.

use super::assessment::Scene;
use super::fixture::{N1, N2};
use crate::assess;
use crate::assessment::limits::{MAX_CONNECTIONS_PERCENT, MAX_REPLAY_LAG_MIB, MIN_FREE_DISK_PERCENT};
use agent_core::probe_results::{Connections, Disk};
use agent_core::view::Server;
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

#[test]
fn the_alert_rules_have_the_same_thresholds() {
    let rules = include_str!("../../../../deploy/prometheus/alerts.yml");
    for expression in [
        format!("pgctl_disk_free_bytes / pgctl_disk_size_bytes < {MIN_FREE_DISK_PERCENT} / 100\n"),
        format!("pgctl_postgres_connections_limit > {MAX_CONNECTIONS_PERCENT} / 100\n"),
        format!("pgctl_postgres_replay_lag_bytes > {MAX_REPLAY_LAG_MIB} * 1024 * 1024\n"),
    ] {
        assert!(rules.contains(&expression), "{expression}");
    }
}
