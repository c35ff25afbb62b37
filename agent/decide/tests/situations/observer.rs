//! Tests what an observer concludes from the responses of the primary.

use crate::fixtures::{
    N1, N2, N3, NOW, at, coordinator_view, healthy_holder, nodes, primary, report, serving, standby,
};
use agent_core::cluster::SyncMode;
use agent_core::service::{CommitProgress, Service, ServiceReport, judge};
use agent_core::time::MonoTime;
use agent_core::view::ClusterView;
use agent_decide::observer::{Observer, Probe, Response, subject};
use pg_formats::Lsn;

/// Probes for a minute. `respond` gets the probe and the time, and returns the response with its duration. Returns the
/// last report, and the probes.
fn observe(mut respond: impl FnMut(Probe, u64) -> (Response, u64)) -> (ServiceReport, Vec<Probe>) {
    let state = serving(SyncMode::Quorum);
    let (mut observer, mut probes, mut now) = (Observer::new(state.timeline), Vec::new(), 0);
    while now < 60_000 {
        let (started, probe) = (now, observer.begin(!probes.is_empty(), MonoTime(now)));
        let (response, took_ms) = respond(probe, now);
        probes.push(probe);
        while now < started + took_ms {
            now = (now + 250).min(started + took_ms);
            observer.tick(&state, &[], true, MonoTime(now));
        }
        observer.end(response, MonoTime(now));
        while now < started + 1_000 {
            now += 250;
            observer.tick(&state, &[], true, MonoTime(now));
        }
    }
    (observer.tick(&state, &[], true, MonoTime(now)), probes)
}

fn answer(commits: u64, query_ms: u64) -> Response {
    let progress = CommitProgress {
        xmax: commits,
        wal: Lsn(commits),
    };
    Response::Answered {
        progress,
        query_ms,
        wal_writer_delay: std::time::Duration::from_millis(200),
    }
}

#[test]
fn a_healthy_primary_gets_one_login_and_no_commit() {
    // The primary's agent commits a little less often than the observer probes.
    let (report, probes) = observe(|_, now| (answer(now / 1_100, 1), 1));
    assert_eq!((report.has_doubts, report.overdue_ms), (false, 0));
    assert!(probes[1..].iter().all(|probe| *probe == Probe::default()));
}

#[test]
fn a_distant_primary_is_not_overdue() {
    let (report, _) = observe(|probe, now| (answer(now, 300), if probe.logs_in { 2_700 } else { 300 }));
    assert_eq!((report.has_doubts, report.overdue_ms), (false, 0));
}

#[test]
fn the_observer_commits_if_no_one_else_does() {
    let mut commits = 0;
    let (report, _) = observe(|probe, _| {
        let response = answer(commits, 1);
        commits += u64::from(probe.commits);
        (response, 1)
    });
    assert!(commits > 10 && !report.has_doubts, "{commits} {report:?}");
}

#[test]
fn a_commit_that_is_never_flushed_is_overdue_and_not_repeated() {
    let (report, probes) = observe(|_, _| (answer(0, 1), 1));
    assert_eq!(report.overdue_ms, 15_000);
    assert_eq!(probes.iter().filter(|probe| probe.commits).count(), 1);
}

#[test]
fn a_rejection_is_reported_but_is_no_evidence_against_the_primary() {
    let (report, _) = observe(|_, _| (Response::Rejected("too many connections".to_owned()), 1));
    assert_eq!((report.overdue_ms, report.rejection.is_some()), (0, true));
}

#[test]
fn a_long_queue_excuses_slow_logins_but_packet_loss_does_not() {
    let state = serving(SyncMode::Quorum);
    let overdue_ms = |connections_ms: &[u64]| {
        let mut observer = Observer::new(state.timeline);
        observer.begin(false, MonoTime(0));
        observer.end(answer(0, 1), MonoTime(1));
        for started in (1_000..30_000).step_by(2_500) {
            observer.begin(true, MonoTime(started));
            for took_ms in connections_ms {
                observer.connected(MonoTime(started), MonoTime(started + took_ms));
            }
            for now in (started..=started + 2_500).step_by(250) {
                observer.tick(&state, &[], true, MonoTime(now));
            }
            observer.end(answer(started, 300), MonoTime(started + 2_500));
        }
        observer.tick(&state, &[], true, MonoTime(31_000)).overdue_ms
    };
    assert_eq!(overdue_ms(&[220, 250, 280]), 0);
    assert!(overdue_ms(&[1, 1_001, 1_001]) >= state.settings.service_window_ms() / 2);
}

#[test]
fn a_strict_primary_survives_a_short_absence_of_its_last_standby() {
    let state = serving(SyncMode::Strict);
    let mut observer = Observer::new(state.timeline);
    observer.begin(false, MonoTime(0));
    // n3 never reaches the primary. n2 streams until the 20th second.
    let verdicts = (0..160).map(|round| {
        let now = MonoTime(round * 250);
        let streaming: &[_] = if now.0 < 20_000 { &[(N2, 300)] } else { &[] };
        let first = report(N1, primary(at(2, 300), 100, 1, streaming));
        let second = report(N2, standby(at(2, 300), !streaming.is_empty()));
        let mut third = report(N3, standby(at(2, 300), false));
        observer.control_answered(now);
        third.service = Some(observer.tick(&state, &[&first, &second], true, now));
        (now.0, judge(&state, &[&first, &second, &third]))
    });
    let refuted_at = verdicts
        .filter(|(_, it)| *it == Service::Unable)
        .map(|(now, _)| now)
        .min();
    assert_eq!(refuted_at, Some(20_000 + state.settings.service_window_ms()));
}

#[test]
fn a_standby_without_a_vote_observes_only_a_strict_primary() {
    for (mode, observes) in [(SyncMode::Strict, true), (SyncMode::Quorum, false)] {
        let mut state = serving(mode);
        state.voters = Default::default();
        state.apply_voters(1, &[nodes(&[N1, N2])]);
        assert_eq!(
            subject(&state, N3, &ClusterView::default(), NOW).is_some(),
            observes,
            "{mode:?}"
        );
    }
}

#[test]
fn a_new_primary_is_measured_once_its_first_commit_is_late() {
    let mut state = serving(SyncMode::Quorum);
    state.promotion = None;
    for (is_late, epoch, is_measured) in [(false, 1, false), (true, 1, true), (true, 0, false)] {
        let mut holder = healthy_holder(N1, epoch, primary(at(2, 300), 100, 1, &[]));
        let lease = holder.holder.as_mut().expect("a lease");
        lease.first_commit_is_late = is_late;
        let view = coordinator_view(N2, &state, vec![holder]);
        assert_eq!(subject(&state, N2, &view.reports, NOW).is_some(), is_measured);
    }
}
