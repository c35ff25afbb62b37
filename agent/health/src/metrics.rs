//! Renders `/metrics` in the Prometheus text format. Metric names end in their unit, and every series has the labels
//! `scope` (the cluster name) and `name` (the node name).
//!
//! Each function adds one group of series from the node's latest health snapshot. `page.gauge` adds a single value, and
//! `page.labeled` adds one value per set of labels. Values are floats: `count` converts an integer, `seconds` a
//! duration, and `from_bool` a flag. Most metrics are omitted while their value is unknown.
//!
//! Metric names and label values are part of the public API, so some differ from the terms in the code, such as
//! `given_up` for discarded. The help text of each metric states its meaning.

use super::prometheus::{MetricsPage, count, from_bool, seconds};
use super::request_context::RequestContext;
use super::{HealthSnapshot, RequestTime, archive_metrics, assessment_metrics};
use agent_core::catalog::node_problems;
use agent_core::cluster::{Cause, ClusterState};
use agent_core::probe_results::{Disk, ProbeResults, ProbeStatus};
use agent_core::view::{NodeReport, PrimaryView, Server, StandbyConnection, StandbyView};

/// Renders all series of this node.
pub(super) fn text(snapshot: &HealthSnapshot, now: RequestTime) -> String {
    let context = RequestContext { snapshot, now };
    let mut page = MetricsPage::new(&snapshot.state.name, &snapshot.name);
    agent(&mut page, &context);
    lease(&mut page, &context);
    server(&mut page, &context);
    archive_metrics::archive(&mut page, &context);
    cluster(&mut page, &context);
    epochs(&mut page, &snapshot.state);
    members(&mut page, &context);
    assessment_metrics::cluster(&mut page, &context);
    assessment_metrics::comparisons(&mut page, &context);
    assessment_metrics::logical_slots(&mut page, &context);
    assessment_metrics::takeover_checks(&mut page, &context);
    procedures(&mut page, &context);
    upgrade(&mut page, &context);
    page.into_text()
}

/// Adds the series about the agent itself: its version, its responsiveness, its Raft node and its health checks.
fn agent(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let snapshot = context.snapshot;
    page.labeled(
        "pgctl_agent_info",
        "The agent's version.",
        [(vec![("version", snapshot.agent_version.clone())], 1.0)],
    );
    page.gauge(
        "pgctl_loop_age_seconds",
        "Time since the agent's control loop last ran.",
        seconds(context.loop_age()),
    );
    if let Some(age) = context.probe_age() {
        page.gauge(
            "pgctl_probe_age_seconds",
            "Time since PostgreSQL was last probed.",
            seconds(age),
        );
    }
    if let Some(writes) = snapshot.log_writes {
        page.gauge(
            "pgctl_raft_log_fsync_seconds",
            "Time taken to flush the last Raft log write to disk.",
            seconds(writes.last),
        );
        page.gauge(
            "pgctl_raft_log_fsync_p99_seconds",
            "99th percentile of the flush time of the last 256 Raft log writes.",
            seconds(writes.p99),
        );
    }
    let local_report = snapshot.view.reports.get(&snapshot.node);
    // `local_report` is the status report that this node sends to its peers. Its `silences_ms` holds the longest delay
    // of a lease message from each peer.
    let silences = local_report
        .into_iter()
        .flat_map(|(_, report)| &report.silences_ms);
    page.labeled(
        "pgctl_peer_longest_silence_seconds",
        "Longest delay of a lease renewal or its reply from each peer since this agent started.",
        silences.map(|(peer, ms)| (vec![("peer", snapshot.state.name_of(*peer))], count(*ms) / 1000.0)),
    );
    // `open_port` says whether the agent accepts clients without authentication.
    if let Some(accepts_unauthenticated) = local_report.and_then(|(_, report)| report.open_port) {
        page.gauge(
            "pgctl_port_open",
            "1 if the agent accepts unauthenticated clients.",
            from_bool(accepts_unauthenticated),
        );
    }
    if let Some((_, report)) = local_report.filter(|(_, report)| report.pg.is_some()) {
        failing_checks(page, report);
    }
    let is_leader = snapshot.raft_leader == Some(snapshot.node);
    page.gauge("pgctl_raft_leader", "1 on the Raft leader.", from_bool(is_leader));
}

fn failing_checks(page: &mut MetricsPage, report: &NodeReport) {
    let blocked = || report.explain.iter().filter(|reason| !reason.open);
    let fails = |id: &str| blocked().any(|reason| reason.id == id);
    page.labeled(
        "pgctl_check_failing",
        "1 if a health check of this node fails; `pgctl explain` shows the cause.",
        node_problems().map(|it| (vec![("check", it.id.to_owned())], from_bool(fails(it.id)))),
    );
}

/// Adds a series for each unfinished procedure, which is a long operation that the agents execute in steps.
fn procedures(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let state = &context.snapshot.state;
    let series = state.procedures.unfinished().map(|record| {
        let labels = vec![
            ("id", record.id.to_string()),
            ("kind", record.key.kind.name().to_owned()),
            ("state", state.procedure_status(record).state.name().to_owned()),
        ];
        (labels, from_bool(record.error.is_some()))
    });
    page.labeled(
        "pgctl_procedure_failing",
        "For each procedure in progress: 1 if the last attempt at its current step failed.",
        series,
    );
}

pub(crate) fn upgrade_health(state: &ClusterState) -> Option<&agent_core::cluster::UpgradeHealth> {
    // The old cluster has the record `upgrade`, and the new cluster has `predecessor`.
    match &state.upgrade {
        Some(upgrade) => upgrade.current_health(),
        None => state.predecessor.as_ref()?.health.as_ref(),
    }
}

/// Adds the series of a major upgrade. Both clusters report them, because the old HTTP port is forwarded to the new
/// cluster after the cutover.
fn upgrade(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let Some(health) = upgrade_health(&context.snapshot.state) else {
        return;
    };
    page.gauge(
        "pgctl_upgrade_replication_failing",
        "During a major upgrade: 1 if an error stops replication between the clusters.",
        from_bool(health.error.is_some()),
    );
    if let Some(lag) = health.lag_bytes {
        page.gauge(
            "pgctl_upgrade_lag_bytes",
            "During a major upgrade: WAL that the subscribing cluster has not confirmed, in whole mebibytes.",
            count(lag),
        );
    }
    if let Some(possible) = health.can_roll_back {
        page.gauge(
            "pgctl_upgrade_rollback_possible",
            "After the cutover of a major upgrade: 1 if a rollback would keep all writes.",
            from_bool(possible),
        );
    }
}

/// Adds the series about the lease (the time-limited permission to be primary) and its epoch (a numbered period with at
/// most one primary).
fn lease(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let snapshot = context.snapshot;
    let remaining = context.lease_remaining();
    page.gauge(
        "pgctl_epoch",
        "Latest epoch known to this node.",
        count(snapshot.state.epoch.0),
    );
    page.gauge(
        "pgctl_lease_held",
        "1 if this node holds the lease.",
        from_bool(remaining.is_some_and(|remaining| !remaining.is_zero())),
    );
    page.gauge(
        "pgctl_lease_left_seconds",
        "Time until the lease expires; 0 without a lease.",
        seconds(remaining.unwrap_or_default()),
    );
    page.gauge(
        "pgctl_client_gate_open",
        "1 if this node is accepting writes.",
        from_bool(snapshot.client_gate_open),
    );
    page.gauge(
        "pgctl_fencing",
        "1 while this node is fencing its server.",
        from_bool(snapshot.fencing),
    );
}

/// Adds the series about the local PostgreSQL server: first those of every server, then those of its current role.
fn server(page: &mut MetricsPage, context: &RequestContext<'_>) {
    // This is `None` without a recent probe.
    let server_state = context.fresh_server().ok();
    let running = matches!(server_state, Some(Server::Primary(_) | Server::Standby(_)));
    page.gauge(
        "pgctl_postgres_running",
        "1 if PostgreSQL is responding.",
        from_bool(running),
    );
    let primary = matches!(server_state, Some(Server::Primary(_)));
    page.gauge(
        "pgctl_postgres_primary",
        "1 if the server is out of recovery.",
        from_bool(primary),
    );
    if let Some(probe) = &context.snapshot.probe {
        page.gauge(
            "pgctl_postgres_version_num",
            "server_version_num.",
            f64::from(probe.pg.version_num),
        );
        let pending_restarts = u64::try_from(probe.pg.pending_restart.len()).unwrap_or(u64::MAX);
        page.gauge(
            "pgctl_postgres_pending_restart_settings",
            "Number of settings pending a restart.",
            count(pending_restarts),
        );
        probe_metrics(page, &probe.pg.probes);
        disk_metrics(page, &probe.pg.probes);
    }
    match server_state {
        Some(Server::Primary(view)) => primary_server(page, &context.snapshot.state, view),
        Some(Server::Standby(view)) => standby_server(page, context, view),
        Some(
            Server::NoData
            | Server::Unusable { .. }
            | Server::Down
            | Server::Busy { .. }
            | Server::Starting { .. }
            | Server::Unresponsive { .. },
        )
        | None => {}
    }
}

fn primary_server(page: &mut MetricsPage, state: &ClusterState, view: &PrimaryView) {
    page.gauge(
        "pgctl_postgres_timeline",
        "The current timeline.",
        f64::from(view.position.timeline.0),
    );
    page.gauge(
        "pgctl_postgres_wal_bytes",
        "End of the durable WAL.",
        count(view.position.lsn.0),
    );
    let name = |standby: &StandbyConnection| vec![("standby", standby_name(state, standby))];
    let end = view.position.lsn;
    page.labeled(
        "pgctl_replication_flush_lag_bytes",
        "WAL that a connected standby has not flushed to disk.",
        view.standbys
            .iter()
            .map(|standby| (name(standby), count(end.bytes_since(standby.flush)))),
    );
    page.labeled(
        "pgctl_replication_replay_lag_bytes",
        "WAL that a connected standby has not replayed.",
        view.standbys
            .iter()
            .map(|standby| (name(standby), count(end.bytes_since(standby.replay)))),
    );
}

/// Prefers the member name, because a standby's `application_name` changes with each epoch.
fn standby_name(state: &ClusterState, standby: &StandbyConnection) -> String {
    for (node, member) in &state.members {
        if state
            .parse_application_name(*node, &standby.application_name)
            .is_some()
        {
            return member.name.clone();
        }
    }
    standby.application_name.clone()
}

fn standby_server(page: &mut MetricsPage, context: &RequestContext<'_>, view: &StandbyView) {
    page.gauge(
        "pgctl_postgres_timeline",
        "The current timeline.",
        f64::from(view.position.timeline.0),
    );
    page.gauge(
        "pgctl_postgres_wal_bytes",
        "End of the durable WAL.",
        count(view.position.lsn.0),
    );
    page.gauge(
        "pgctl_postgres_replayed_wal_bytes",
        "End of the replayed WAL.",
        count(view.replay.0),
    );
    let streams = view.receiver.as_ref().is_some_and(|receiver| receiver.streaming);
    page.gauge(
        "pgctl_postgres_streaming",
        "1 if the standby is streaming.",
        from_bool(streams),
    );
    page.gauge(
        "pgctl_postgres_replay_paused",
        "1 if replay is paused.",
        from_bool(view.replay_paused),
    );
    let is_known = view.receiver.is_some() || !context.primary_is_silent();
    if let Some(end) = context.primary_lsn(view).filter(|_| is_known) {
        let lag = end.bytes_since(view.replay);
        page.gauge(
            "pgctl_postgres_replay_lag_bytes",
            "WAL of the primary that this standby has not replayed.",
            count(lag),
        );
    }
}

/// Adds the series that the health probes measure: responsiveness, connections and crashes.
fn probe_metrics(page: &mut MetricsPage, results: &ProbeResults) {
    // `kept` probes over a persistent connection, `fresh` opens a new connection, and `commit` tests a write.
    let probes = [
        ("kept", &results.kept),
        ("fresh", &results.fresh),
        ("commit", &results.commit),
    ];
    page.labeled(
        "pgctl_probe_silent_seconds",
        "Time that a health probe has been without a response; 0 if the last probe succeeded.",
        probes.map(|(name, status)| (vec![("probe", name.to_owned())], silent_seconds(status))),
    );
    if let Some(connections) = results.connections {
        page.gauge(
            "pgctl_postgres_connections_used",
            "Number of client connections.",
            f64::from(connections.used),
        );
        page.gauge(
            "pgctl_postgres_connections_limit",
            "Maximum number of client connections, excluding reserved connections.",
            f64::from(connections.limit),
        );
    }
    page.gauge(
        "pgctl_postgres_crashes",
        "Number of times PostgreSQL exited shortly after startup in the last two minutes.",
        f64::from(results.crashes),
    );
}

fn disk_metrics(page: &mut MetricsPage, results: &ProbeResults) {
    let volume = |disk: &Disk| {
        vec![
            ("volume", disk.purpose().replace(' ', "-")),
            ("path", disk.path.clone()),
        ]
    };
    let disks = || results.disks.iter();
    page.labeled(
        "pgctl_disk_write_silent_seconds",
        "Time that a disk write probe has been pending; 0 if the last write completed.",
        disks().map(|disk| (volume(disk), silent_seconds(&disk.write_probe))),
    );
    page.labeled(
        "pgctl_disk_free_bytes",
        "Free space available to PostgreSQL on the volume.",
        disks().filter_map(|disk| Some((volume(disk), count(disk.free_bytes?)))),
    );
    page.labeled(
        "pgctl_disk_size_bytes",
        "The size of the volume, without reserved blocks.",
        disks().map(|disk| (volume(disk), count(disk.total_bytes))),
    );
    page.labeled(
        "pgctl_disk_ballast_bytes",
        "Size of the ballast file, which is released when the volume is full.",
        disks().map(|disk| (volume(disk), count(disk.ballast_bytes))),
    );
}

fn silent_seconds(status: &ProbeStatus) -> f64 {
    count(status.silent_ms) / 1000.0
}

/// Adds the series about the cluster as this node sees it: its mode and synchronous replication.
fn cluster(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let state = &context.snapshot.state;
    page.gauge(
        "pgctl_paused",
        "1 while automatic failover is paused.",
        from_bool(state.pause.is_some()),
    );
    page.gauge(
        "pgctl_follows_site",
        "1 if this cluster is a standby cluster.",
        from_bool(state.is_standby_cluster()),
    );
    // In a standby cluster, only the standby leader streams from the source cluster.
    let is_streaming = |standby: &StandbyView| {
        standby
            .receiver
            .as_ref()
            .is_some_and(|receiver| receiver.streaming)
    };
    page.gauge(
        "pgctl_receives_from_site",
        "1 if this node receives from the source cluster.",
        from_bool(context.standby_leader().is_ok_and(is_streaming)),
    );
    page.gauge(
        "pgctl_maintenance",
        "1 while this node is in maintenance.",
        from_bool(state.maintenance.contains(&context.snapshot.node)),
    );
    page.gauge(
        "pgctl_in_synchronous_set",
        "1 if this node is in the synchronous set.",
        from_bool(context.in_synchronous_set()),
    );
    // `k` is the number in `synchronous_standby_names = 'ANY k (...)'`.
    if let Some(rule) = state.sync_rule() {
        page.gauge(
            "pgctl_synchronous_standbys_required",
            "Number of standbys that must confirm each commit.",
            f64::from(rule.k),
        );
    }
}

fn epochs(page: &mut MetricsPage, state: &ClusterState) {
    // With `Renewal` and `PledgeRepair`, the same node stays primary: after its server failed or it returned, and
    // because a voter had already committed to the new epoch, respectively.
    let causes = [
        (Cause::Creation, "creation"),
        (Cause::Adoption, "adoption"),
        (Cause::Failover, "failover"),
        (Cause::Switchover, "switchover"),
        (Cause::ManualFailover, "manual-failover"),
        (Cause::Renewal, "renewal"),
        (Cause::PledgeRepair, "pledge-repair"),
        (Cause::Restore, "restore"),
        (Cause::Recovery, "recovery"),
        (Cause::Start, "start"),
    ];
    let epochs_by_cause = causes.map(|(cause, name)| {
        let epochs = state
            .history
            .iter()
            .filter(|record| record.cause == cause)
            .count();
        (
            vec![("cause", name.to_owned())],
            count(u64::try_from(epochs).unwrap_or(u64::MAX)),
        )
    });
    page.labeled(
        "pgctl_recent_epochs",
        "Number of epochs by cause, among the last 100.",
        epochs_by_cause,
    );
    if let Some(last) = state.history.back() {
        page.gauge(
            "pgctl_last_epoch_timestamp_seconds",
            "Unix time at which the latest epoch was granted.",
            count(last.granted_at.0) / 1000.0,
        );
    }
}

fn members(page: &mut MetricsPage, context: &RequestContext<'_>) {
    let state = &context.snapshot.state;
    page.labeled(
        "pgctl_member_up",
        "1 if the member has reported recently.",
        state.members.iter().map(|(node, member)| {
            let fresh = context
                .snapshot
                .view
                .fresh(*node, context.now.mono, context.max_age())
                .is_some();
            (vec![("member", member.name.clone())], from_bool(fresh))
        }),
    );
}
