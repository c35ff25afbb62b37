//! Has `promtool` evaluate the alert rules on the metrics of each situation, and compares them with the assessment.

use super::assessment::Scene;
use super::fixture::{N1, N2, N3, NOW, primary_snapshot, snapshot};
use super::limits::list_backups;
use crate::{HealthSnapshot, assess, respond};
use agent_core::catalog::check;
use agent_core::cluster::{JobKind, JobOutcome, JobRecord, SyncMode};
use agent_core::probe_results::{Connections, Disk};
use agent_core::readiness::Check;
use agent_core::time::{MonoTime, WallTime};
use agent_core::view::{ArchiveReport, ClusterView, Server};
use pg_formats::Lsn;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;

const RULES: &str = include_str!("../../../../deploy/prometheus/alerts.yml");

/// The alerts that must fire, besides `NotSafe` and `NoFaultTolerance`, and the change to a healthy cluster.
type Situation = (&'static str, fn(&mut Scene));

const SITUATIONS: &[Situation] = &[
    ("", |_| ()),
    ("", |it| disk(it, 100)),
    ("DiskFull", |it| disk(it, 99)),
    ("", |it| connections(it, 90)),
    ("ConnectionsUsedUp", |it| connections(it, 91)),
    ("", |it| lag(it, 255)),
    ("StandbyBehind", |it| lag(it, 257)),
    ("", |it| {
        it.standby(N3).replay = Lsn(0);
        it.standby(N2).replay = Lsn(1 << 30);
        it.tag(N3, "delay", "1h");
        lag(it, 257);
    }),
    ("", |it| silent_logins(it, 999)),
    ("ServerSilent AgentLoginFailing", |it| silent_logins(it, 1_000)),
    ("", |it| crashes(it, 2)),
    ("ServerCrashes", |it| crashes(it, 3)),
    ("", |it| archive(it).oldest_ready_ms = Some(300_000)),
    ("ArchiveWaits", |it| archive(it).oldest_ready_ms = Some(301_000)),
    ("ArchiveHole", |it| archive(it).missing_segments = Some(1)),
    ("BackupTooOld", |it| archive(it).recoverable = None),
    ("BackupTooOld", |it| {
        list_backups(it, 3);
        it.state
            .jobs
            .last_done
            .insert(JobKind::Backup, job(JobKind::Backup, JobOutcome::Done));
    }),
    ("BackupDamaged", |it| {
        let outcomes = [JobOutcome::Alarm, JobOutcome::Skipped];
        it.state
            .jobs
            .records
            .extend(outcomes.map(|outcome| job(JobKind::Verify, outcome)));
    }),
    ("DataDiffers", |it| {
        let at = agent_core::cluster::TablePosition::default();
        let record = json!({ "ended": 0, "summary": "", "next": at, "differences": [{ "at": at, "text": "t differs" }] });
        it.state.jobs.comparisons.push(parse(record));
    }),
    ("UpgradeAtRisk", |it| {
        it.state.predecessor = parse(json!({ "health": { "error": "stopped" } }))
    }),
    ("PausedForLong", |it| {
        it.state.pause = parse(json!({ "reason": "", "since": 0 }))
    }),
    ("AgentDown MemberSilent", |it| it.silence(N3)),
    ("NoStandbyInSync", |it| it.state.sync[0].k = 0),
    ("", |it| {
        (it.state.sync[0].k, it.state.settings.sync_mode) = (0, SyncMode::Async)
    }),
    ("NoPrimary", |it| {
        it.report(N1)
            .holder
            .iter_mut()
            .for_each(|it| it.client_gate_open = false)
    }),
    ("NotWritable", |it| {
        if let Server::Primary(primary) = &mut it.pg(N1).server {
            primary.read_only = true;
        }
    }),
    ("SiteCutOff", |it| {
        it.state.following = parse(
            json!({ "site": { "servers": [], "user": "", "password": "" }, "phase": "following", "since": 0 }),
        );
        it.state.holder = None;
        it.report(N1).holder = None;
    }),
    ("StateVolumeFailing", |it| it.fail(N3, Check::StateVolume)),
    ("TakeoverCheckFailing", |it| it.fail(N3, Check::Tls)),
    ("CheckFailing", |it| {
        it.report(N1).explain.push(check::CERTIFICATES_LAST.failed(""))
    }),
];

fn parse<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("a valid record")
}

fn job(kind: JobKind, outcome: JobOutcome) -> JobRecord {
    let (began, ended) = (WallTime(0), WallTime(0));
    parse(json!({
        "kind": kind, "outcome": outcome, "id": "", "node": "", "attempt": 1, "began": began, "ended": ended, "text": ""
    }))
}

fn archive(scene: &mut Scene) -> &mut ArchiveReport {
    list_backups(scene, 1);
    scene.report(N1).archive.as_mut().expect("a report")
}

fn disk(scene: &mut Scene, free_gib: u64) {
    scene.pg(N2).probes.disks = vec![Disk {
        free_bytes: Some(free_gib << 30),
        total_bytes: 1000 << 30,
        ..Disk::default()
    }];
}

fn connections(scene: &mut Scene, used: u32) {
    scene.pg(N1).probes.connections = Some(Connections { used, limit: 100 });
}

fn lag(scene: &mut Scene, mib: u64) {
    if let Server::Primary(primary) = &mut scene.pg(N1).server {
        primary.position.lsn = Lsn(mib << 20);
    }
}

// The node's agent blocks these checks by the same predicates.
fn silent_logins(scene: &mut Scene, ms: u64) {
    let probe = &mut scene.pg(N3).probes.fresh;
    probe.silent_ms = ms;
    let blocked = probe.is_late().then(|| check::SERVER_WORKS.failed(""));
    scene.report(N3).explain.extend(blocked);
}

fn crashes(scene: &mut Scene, count: u32) {
    let probes = &mut scene.pg(N3).probes;
    probes.crashes = count;
    let blocked = probes
        .is_crash_looping()
        .then(|| check::SERVER_STAYS_UP.failed(""));
    scene.report(N3).explain.extend(blocked);
}

/// Returns the series that Prometheus would scrape for three days.
fn series(scene: &Scene) -> Vec<Value> {
    let reports = scene.reports.iter().map(|(node, (age, report))| {
        (
            *node,
            (
                MonoTime(NOW.mono.0 - age.as_millis() as u64),
                report.clone().into(),
            ),
        )
    });
    let view = Arc::new(ClusterView {
        reports: reports.collect(),
    });
    let mut lines = Vec::new();
    for (node, (age, report)) in &scene.reports {
        lines.push(format!(
            "up{{job=\"pgctl\",instance=\"{node}\"}} {}",
            u8::from(age.is_zero())
        ));
        let pg = report.pg.clone().expect("an observation");
        let mut local = HealthSnapshot {
            state: Arc::new(scene.state.clone()),
            view: view.clone(),
            lease: primary_snapshot().lease.filter(|_| report.holder.is_some()),
            client_gate_open: report.holder.is_some_and(|it| it.client_gate_open),
            ..snapshot(*node, Server::Down)
        };
        local.probe.as_mut().expect("a probe").pg = Arc::new(pg);
        let page = respond("/metrics", "", &local, NOW).body;
        let is_used = |line: &&str| line.split_once('{').is_some_and(|(name, _)| RULES.contains(name));
        lines.extend(
            page.lines()
                .filter(|_| age.is_zero())
                .filter(is_used)
                .map(str::to_owned),
        );
    }
    let samples = lines.iter().filter_map(|line| line.rsplit_once(' '));
    Vec::from_iter(
        samples.map(|(name, value)| json!({ "series": name, "values": format!("{value}x{}", 3 * 24 * 60) })),
    )
}

/// Returns each rule's name without its prefix, and the problems that it stands for.
fn rules() -> impl Iterator<Item = (&'static str, Option<&'static str>)> {
    RULES.split("- alert: Pgctl").skip(1).map(|rule| {
        let problems = rule
            .lines()
            .find_map(|line| line.trim().strip_prefix("problem: "));
        (
            rule.lines().next().unwrap_or_default(),
            problems.map(|it| it.trim_matches('"')),
        )
    })
}

#[test]
fn alerts_fire_exactly_when_the_assessment_has_their_problem() {
    let mut tests = Vec::new();
    for (number, (names, change)) in SITUATIONS.iter().enumerate() {
        let scene = Scene::after(*change);
        let problems = assess(&scene.evidence()).problems;
        let has = |id: &str| {
            problems
                .iter()
                .any(|it| it.id.starts_with(id.split('{').next().unwrap_or_default()))
        };
        let mut expected = BTreeSet::from_iter(names.split_whitespace());
        assert_eq!(
            expected.is_empty(),
            problems.is_empty(),
            "{number}: {problems:#?}"
        );
        for name in &expected {
            let ids = rules().filter(|rule| rule.0 == *name).filter_map(|rule| rule.1);
            assert!(ids.flat_map(|it| it.split(' ')).any(has), "{name}: {problems:#?}");
        }
        expected.extend((!problems.is_empty()).then_some("NotSafe"));
        expected.extend((has("loss-is-fatal") || has("loss-is-risky")).then_some("NoFaultTolerance"));
        let samples = expected
            .iter()
            .map(|name| json!({ "labels": format!("{{alertname=\"Pgctl{name}\"}}"), "value": 1 }));
        tests.push(json!({
            "name": format!("{number}: {names}"),
            "interval": "1m",
            "input_series": series(&scene),
            "promql_expr_test": [{
                "expr": "group by (alertname) (ALERTS{alertstate=\"firing\"})",
                "eval_time": "50h",
                "exp_samples": Vec::from_iter(samples),
            }],
        }));
    }
    let directory = tempfile::tempdir().expect("a directory");
    let file = json!({ "rule_files": ["alerts.yml"], "evaluation_interval": "1h", "tests": tests });
    std::fs::write(directory.path().join("alerts.yml"), RULES).expect("the rules");
    std::fs::write(directory.path().join("tests.yml"), file.to_string()).expect("the tests");
    let mut promtool = std::process::Command::new("promtool");
    let output = promtool
        .args(["test", "rules", "tests.yml"])
        .current_dir(&directory)
        .output();
    let output = output.expect("promtool, which scripts/install-deps installs");
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}

#[test]
fn every_alert_has_a_situation_or_is_known_to_be_no_problem() {
    let names = SITUATIONS.iter().flat_map(|it| it.0.split_whitespace());
    let tested = BTreeSet::from_iter(names.chain(["NotSafe", "NoFaultTolerance"]));
    for (name, problems) in rules() {
        let is_exempt = ["FailoverHappened", "SlotsAffected", "DamageFound", "PortOpen"].contains(&name);
        assert_eq!(
            (problems.is_some(), tested.contains(name)),
            (!is_exempt, !is_exempt),
            "{name}"
        );
    }
}
