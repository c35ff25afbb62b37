//! The metrics of the cluster's assessment and of this node's takeover checks. An unknown value has no series.
//!
//! The *assessment* says whether the cluster accepts writes, and which failures it would survive. *Takeover checks*
//! test in advance whether a node could become the primary. `page.gauge` adds one value, and `page.labeled` one value
//! per set of labels.

use super::prometheus::{MetricsPage, count, from_bool};
use super::request_context::RequestContext;
use super::{Outcome, Problem, Verdict, assess};
use crate::SlotStatus;
use agent_core::cluster::{Cause, ClusterState, EventKind};
use agent_core::readiness::CheckOutcome;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn cluster(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let state = &context.snapshot.state;
    let assessment = assess(&context.evidence());
    page.labeled(
        "pgctl_cluster_verdict",
        "1 for this agent's verdict on the cluster: safe, degraded, unavailable or unknown.",
        Verdict::ALL.map(|verdict| {
            let labels = vec![("verdict", verdict.name().to_owned())];
            (labels, from_bool(verdict == assessment.verdict))
        }),
    );
    if let Some(available) = assessment.available.known() {
        page.gauge(
            "pgctl_cluster_available",
            "1 if the cluster accepts writes, or a standby cluster streams from its source.",
            from_bool(available),
        );
    }
    let shares = super::assessment::service::overdue_shares(&context.evidence()).into_iter();
    page.labeled(
        "pgctl_primary_overdue_ratio",
        "Share of the recent window in which a voter's probe of the primary was overdue.",
        shares.map(|share| {
            (
                vec![("observer", state.name_of(share.observer))],
                count(share.overdue_ms) / count(share.window_ms),
            )
        }),
    );
    let known_losses = assessment
        .losses
        .iter()
        .filter(|it| it.outcome != Outcome::Unknown);
    page.labeled(
        "pgctl_cluster_survives_loss",
        "1 if writes would continue without an operator after the loss of a node or site.",
        known_losses.map(|it| {
            (
                vec![("lost", it.lost.clone())],
                from_bool(it.outcome == Outcome::Survives),
            )
        }),
    );
    problems(page, state, &assessment.problems);
    last_failover(page, state);
}

fn problems(page: &mut MetricsPage, state: &ClusterState, problems: &[Problem]) {
    // Several problems can have the same labels, and a series must not appear twice.
    let problems = problems.iter().map(|problem| {
        let member = problem.node.map(|node| state.name_of(node));
        vec![
            ("problem", problem.id.clone()),
            ("member", member.unwrap_or_default()),
            ("level", problem.severity.name().to_owned()),
        ]
    });
    page.labeled(
        "pgctl_cluster_problem",
        "1 for each problem that `pgctl status` reports.",
        BTreeSet::from_iter(problems)
            .into_iter()
            .map(|labels| (labels, 1.0)),
    );
}

fn last_failover(page: &mut MetricsPage, state: &ClusterState) {
    // With a renewal, the same node has become primary again after its server failed.
    let is_failover = |cause| matches!(cause, Cause::Failover | Cause::ManualFailover | Cause::Renewal);
    if let Some(record) = state.history.iter().rfind(|record| is_failover(record.cause)) {
        page.gauge(
            "pgctl_last_failover_timestamp_seconds",
            "Unix time at which a failed primary was last replaced or promoted again.",
            count(record.granted_at.0 / 1_000),
        );
    }
}

pub(super) fn logical_slots(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let (state, evidence) = (&context.snapshot.state, context.evidence());
    let mut slots = crate::assessment::slots::find(&evidence).unwrap_or_default();
    slots.retain(|slot| state.holder == Some(slot.node));
    let series = |value: fn(&SlotStatus) -> bool| {
        slots
            .iter()
            .map(move |slot| (vec![("slot", slot.name.clone())], from_bool(value(slot))))
    };
    page.labeled(
        "pgctl_logical_slot_protected",
        "1 if the consumer of the slot could continue after a failover.",
        series(|slot| slot.risk.is_none()),
    );
    page.labeled(
        "pgctl_logical_slot_exposed",
        "1 if the consumer of the slot can receive commits that a failover discards.",
        series(|slot| slot.is_exposed),
    );
    let mut events = state.events.iter();
    if let Some(event) =
        events.rfind(|event| event.is(EventKind::SlotsLost) || event.is(EventKind::SlotsExposed))
    {
        page.gauge(
            "pgctl_slots_affected_timestamp_seconds",
            "Unix time at which a promotion last lost or exposed a slot.",
            count(event.at.0 / 1_000),
        );
    }
}

pub(super) fn takeover_checks(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let snapshot = context.snapshot;
    let report = snapshot.view.reports.get(&snapshot.node);
    let readiness = report.and_then(|(_, report)| report.readiness.as_ref());
    let mut failing: BTreeMap<&str, bool> = BTreeMap::new();
    for result in readiness.iter().flat_map(|readiness| &readiness.results) {
        if !matches!(result.outcome, CheckOutcome::Unknown { .. }) {
            *failing.entry(result.check.name()).or_default() |= result.outcome != CheckOutcome::Passed;
        }
    }
    let series = failing.into_iter();
    page.labeled(
        "pgctl_takeover_check_failing",
        "1 if a takeover check of this node fails; `pgctl status` shows the cause.",
        series.map(|(check, fails)| (vec![("check", check.to_owned())], from_bool(fails))),
    );
}

/// Adds the results of comparing the backups and the standbys with the primary.
pub(super) fn comparisons(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let state = &context.snapshot.state;
    let records = || {
        state
            .comparisons()
            .map(|(subject, it)| (vec![("subject", subject)], it))
    };
    page.labeled(
        "pgctl_comparison_differences",
        "Number of tables, sequences and indexes in which the backups or a standby are known to differ from \
         the primary.",
        records().map(|(labels, it)| (labels, count(it.differences.len() as u64))),
    );
    page.labeled(
        "pgctl_comparison_rotation_timestamp_seconds",
        "Unix time at which the last complete rotation through all tables began.",
        records().filter_map(|(labels, it)| Some((labels, count(it.completed?.began.0 / 1_000)))),
    );
    page.labeled(
        "pgctl_comparison_not_compared",
        "Number of objects that the last complete rotation could not compare.",
        records().filter_map(|(labels, it)| Some((labels, count(it.completed?.not_compared)))),
    );
}
