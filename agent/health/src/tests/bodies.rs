//! Tests of the bodies that the agent's HTTP endpoints return: errors, JSON status, metrics and the status page.
//!
//! In the fixtures, n1 is the primary, with two seconds left on its lease (its permission to be primary). n2 is a
//! streaming standby, n3 has not reported, and w4 is a witness.

use super::fixture::*;
use crate::*;
use agent_core::cluster::{DrilledBackup, JobKind, JobOutcome, JobRecord};
use agent_core::time::WallTime;
use std::time::Duration;

#[test]
fn rejects_unknown_paths_and_parameters() {
    let (status, body) = http_get("/primry", &primary_snapshot(), NOW);
    assert_eq!(status, 404);
    assert!(
        body["paths"]
            .as_array()
            .is_some_and(|paths| paths.contains(&json!("/primary")))
    );
    for (request, parameter) in [
        ("/replica?lag=lots", "lag"),
        ("/replica?lga=1", "lga"),
        ("/x/../primary?", ""),
    ] {
        let (status, body) = http_get(request, &standby_snapshot(), NOW);
        assert_eq!(status, if parameter.is_empty() { 404 } else { 400 });
        assert_eq!(body["parameter"].as_str().unwrap_or_default(), parameter);
    }
}

#[test]
fn every_listed_path_is_known() {
    for path in Endpoint::PATHS {
        assert!(Endpoint::from_path(path).is_some(), "{path}");
    }
}

#[test]
fn node_body_has_patroni_fields() {
    let (_, body) = http_get("/patroni", &primary_snapshot(), NOW);
    assert_eq!(body["state"], "running");
    assert_eq!(body["role"], "primary");
    assert_eq!(body["server_version"], 150_018);
    assert_eq!(body["timeline"], 3);
    assert_eq!(body["xlog"]["location"], 0x2000);
    assert_eq!(body["replication"][0]["sync_state"], "quorum");
    assert_eq!(body["patroni"]["scope"], "demo");
    assert_eq!(body["pgctl"]["lease_left_ms"], 2000);
    let (_, body) = http_get("/patroni", &standby_snapshot(), NOW);
    assert_eq!(body["role"], "replica");
    assert_eq!(body["xlog"]["replayed_location"], 0x1F00);
    assert_eq!(body["replication_state"], "streaming");
}

#[test]
fn cluster_body_includes_silent_members() {
    let (status, body) = http_get("/cluster", &standby_snapshot(), NOW);
    assert_eq!(status, 200);
    let row = |index: usize| &body["members"][index];
    assert_eq!(
        (row(0)["role"].as_str(), row(0)["state"].as_str()),
        (Some("leader"), Some("running"))
    );
    assert_eq!(
        (row(1)["role"].as_str(), row(1)["lag"].as_u64()),
        (Some("quorum_standby"), Some(0))
    );
    assert_eq!(
        (row(2)["state"].as_str(), row(2)["lag"].as_str()),
        (Some("unknown"), Some("unknown"))
    );
    assert_eq!(row(3)["role"], "witness");
}

#[test]
fn metrics_are_well_formed_and_follow_the_lease() {
    let metric = |now| {
        let page = respond("/metrics", "", &primary_snapshot(), now);
        assert_eq!(page.status, 200);
        for line in page.body.lines().filter(|line| !line.starts_with('#')) {
            let (name, value) = line.rsplit_once(' ').expect("each line has a name and a value");
            assert!(
                name.starts_with("pgctl_") && name.contains("{scope=\"demo\",name=\"n1\""),
                "{line}"
            );
            assert!(value.parse::<f64>().is_ok(), "{line}");
        }
        let line = page
            .body
            .lines()
            .find(|line| line.starts_with("pgctl_lease_left_seconds{"))
            .map(str::to_owned);
        line.and_then(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok())
    };
    assert_eq!(metric(NOW), Some(2.0));
    assert_eq!(metric(later(Duration::from_secs(5))), Some(0.0));
}

#[test]
fn metrics_report_last_drill_recovery_time() {
    // A drill is a test restore. `reached` is the time of the last commit that it recovered, in milliseconds.
    let drilled = |which: &str, reached| DrilledBackup {
        repository: "far".to_owned(),
        which: which.to_owned(),
        backup: "b".to_owned(),
        reached,
    };
    let record = JobRecord {
        kind: JobKind::Drill,
        id: "drill-1".to_owned(),
        node: "n2".to_owned(),
        due: None,
        attempt: 1,
        began: WallTime(5_000),
        ended: WallTime(9_000),
        outcome: JobOutcome::Done,
        text: String::new(),
        drilled: vec![drilled("newest", Some(WallTime(4_000))), drilled("older", None)],
        resumed: None,
    };
    let mut state = state();
    state.jobs.last_done.insert(JobKind::Drill, record);
    let snapshot = HealthSnapshot {
        state: Arc::new(state),
        ..primary_snapshot()
    };
    let page = respond("/metrics", "", &snapshot, NOW).body;
    let lines = page
        .lines()
        .filter(|line| line.starts_with("pgctl_drill_last_reached"));
    let lines: Vec<&str> = lines.collect();
    assert_eq!(lines.len(), 1, "unknown values must be omitted: {lines:?}");
    assert!(
        lines[0].ends_with("repository=\"far\",which=\"newest\"} 4"),
        "{lines:?}"
    );
}

#[test]
fn labels_are_escaped() {
    let mut odd = state();
    odd.name = "de\"mo\\\n".to_owned();
    let page = respond(
        "/metrics",
        "",
        &HealthSnapshot {
            state: Arc::new(odd),
            ..primary_snapshot()
        },
        NOW,
    )
    .body;
    assert!(page.contains(r#"scope="de\"mo\\\n""#), "{page}");
}

#[test]
fn alerts_and_dashboard_use_only_exported_metrics() {
    let exported = concat!(
        include_str!("../metrics.rs"),
        include_str!("../archive_metrics.rs"),
        include_str!("../assessment_metrics.rs")
    );
    let shipped = [
        include_str!("../../../../deploy/prometheus/alerts.yml"),
        include_str!("../../../../deploy/grafana/pgctl.json"),
    ];
    let words = shipped
        .iter()
        .flat_map(|text| text.split(|c: char| !c.is_ascii_lowercase() && c != '_' && !c.is_ascii_digit()));
    let names: std::collections::BTreeSet<&str> = words.filter(|word| word.starts_with("pgctl_")).collect();
    assert!(names.len() > 20, "{names:?}");
    for name in names {
        assert!(
            exported.contains(&format!("\"{name}\"")),
            "{name} is not exported"
        );
    }
}

#[test]
fn the_manual_lists_every_alert() {
    let manual = include_str!("../../../../docs/monitoring.md");
    let rules = include_str!("../../../../deploy/prometheus/alerts.yml").lines();
    for alert in rules.filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(
            manual.contains(&format!("| `{alert}` |")),
            "{alert} is not listed"
        );
    }
}

#[test]
fn exports_patroni_metrics_on_request() {
    let page = |snapshot: &HealthSnapshot| respond("/metrics", "compat=patroni", snapshot, NOW).body;
    let series = |page: &str, name: &str| {
        let line = page.lines().find(|line| line.starts_with(&format!("{name}{{")));
        line.and_then(|line| line.rsplit(' ').next()).map(str::to_owned)
    };
    let (primary, standby) = (page(&primary_snapshot()), page(&standby_snapshot()));
    for (name, on_primary, on_standby) in [
        ("patroni_primary", "1", "0"),
        ("patroni_replica", "0", "1"),
        ("patroni_postgres_running", "1", "1"),
        ("patroni_xlog_location", "8192", "0"),
        ("patroni_xlog_replayed_location", "0", "7936"),
        ("patroni_postgres_server_version", "150018", "150018"),
        ("patroni_version", "40100", "40100"),
    ] {
        let found = [series(&primary, name), series(&standby, name)];
        let expected = [Some(on_primary.to_owned()), Some(on_standby.to_owned())];
        assert_eq!(found, expected, "{name}");
    }
    assert_eq!(
        respond("/metrics", "compat=x", &primary_snapshot(), NOW).status,
        400
    );
}

#[test]
fn status_page_has_no_external_resources() {
    let answer = respond("/ui", "", &primary_snapshot(), NOW);
    assert_eq!(
        (answer.status, answer.content_type),
        (200, "text/html; charset=utf-8")
    );
    assert!(!answer.body.contains("http://") && !answer.body.contains("https://"));
}
