//! Chooses the remedy for a standby that does not stream, from the agent's diagnosis.
//!
//! Local causes are checked first: settings that are too low, blocked replay, and a different major version. After
//! that, the upstream's answer to a test connection decides.
//!
//! A standby is reinitialized only if the WAL that it needs no longer exists anywhere. One with outdated binaries or
//! settings is restarted, and the caller rewinds a diverged one. For every other cause the data is intact, so the agent
//! waits and reports the cause with a hint.

use super::NodeView;
use agent_core::catalog::check;
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::streaming_diagnosis::{StreamingDiagnosis, UpstreamAnswer, UpstreamSlotState, waits_for_wal};
use agent_core::view::Server;

/// The hint for a standby cluster whose source has no writable primary.
pub(super) const SOURCE_NEEDS_PRIMARY: &str = "Streaming starts when the source cluster has a writable primary. If the \
    source is a standby cluster too, run \"pgctl site promote\" on one of the two, or follow the primary cluster \
    instead.";

/// The remedy for a standby that does not stream, least disruptive first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Remedy {
    /// The cause must go away, automatically or through an operator.
    Wait(Reason),
    /// The server must be restarted.
    Restart(Reason),
    /// No source has the required WAL.
    Reinitialize(Reason),
}

impl Remedy {
    pub(super) fn reason(self) -> Reason {
        match self {
            Remedy::Wait(reason) | Remedy::Restart(reason) | Remedy::Reinitialize(reason) => reason,
        }
    }
}

/// Returns the remedy for a standby whose upstream is `holder`, the primary's node; `None` while no cause is known.
pub(super) fn remedy(view: &NodeView<'_>, holder: NodeId) -> Option<Remedy> {
    let upstream_version = view.holder.as_ref().and_then(|report| report.pg.as_ref());
    let upstream_version = upstream_version.map(|pg| pg.version_num);
    remedy_for_upstream(view, &view.state.name_of(holder), upstream_version)
}

/// Like `remedy`, for an upstream called `name` whose `server_version_num` is `upstream_version`.
pub(super) fn remedy_for_upstream(
    view: &NodeView<'_>,
    name: &str,
    upstream_version: Option<u32>,
) -> Option<Remedy> {
    let diagnosis = view.pg.not_streaming.as_ref()?;
    if let Some(remedy) = insufficient_settings(diagnosis) {
        return Some(remedy);
    }
    if let Some(mut reason) = replay_blocker(diagnosis) {
        if diagnosis.replay_wait_event.as_deref() == Some("RecoveryApplyDelay")
            && view.state.delay_ms(view.me) > 0
        {
            let name = view.state.name_of(view.me);
            reason.next = format!(
                "Wait for replay to finish. To end the delay, run \"pgctl member tag {name} delay=0\"."
            );
        }
        return Some(Remedy::Wait(reason));
    }
    if let Some(remedy) = version_mismatch(view, name, upstream_version) {
        return Some(remedy);
    }
    match diagnosis.answer.as_ref()? {
        UpstreamAnswer::Streams => Some(standby_or_slot_remedy(view, diagnosis, name)),
        answer => remedy_for_answer(answer, name),
    }
}

/// Detects settings, such as `max_connections`, that are lower than the primary's. They pause replay whether or not the
/// standby streams.
pub(super) fn insufficient_settings(diagnosis: &StreamingDiagnosis) -> Option<Remedy> {
    let reason = || {
        check::SETTINGS_SUFFICE_FOR_REPLAY.waiting(
            format!(
                "WAL replay is blocked by insufficient parameter settings: {}",
                diagnosis.too_low.join(", ")
            ),
            "No action is needed. The standby restarts with the primary's values.",
        )
    };
    (!diagnosis.too_low.is_empty()).then(|| Remedy::Restart(reason()))
}

/// Detects blocked replay. A standby requests more WAL only after it has replayed its local WAL.
fn replay_blocker(found: &StreamingDiagnosis) -> Option<Reason> {
    let event = found.replay_wait_event.as_deref()?;
    let (cause, hint) = match event {
        "RecoveryApplyDelay" => (
            "WAL replay is delayed by \"recovery_min_apply_delay\"",
            "Wait for replay to finish. To stream immediately, set the delay to 0 under \
             \"postgres.parameters\" in node.toml.",
        ),
        "RecoveryPause" => (
            "WAL replay is paused",
            "Run \"SELECT pg_wal_replay_resume()\" on this node.",
        ),
        "BufferPin" | "BufferCleanup" | "relation" | "transactionid" => (
            "WAL replay is blocked by a query on this standby",
            "Wait for the query to finish or for \"max_standby_streaming_delay\" to expire.",
        ),
        event if event.starts_with("RecoveryConflict") => (
            "WAL replay is blocked by a query on this standby",
            "Wait for the query to finish or for \"max_standby_streaming_delay\" to expire.",
        ),
        // Other wait events do not indicate that replay is blocked.
        _ => return None,
    };
    let found = format!("{cause}; streaming starts only after local WAL is replayed");
    Some(check::REPLAY_GOES_ON.blocked(found, hint))
}

fn version_mismatch(view: &NodeView<'_>, upstream_name: &str, upstream: Option<u32>) -> Option<Remedy> {
    // Dividing a `server_version_num`, such as 150018, by 10000 gives the major version.
    let upstream = upstream? / 10_000;
    let local = view.pg.version_num / 10_000;
    // A version of 0 is unknown.
    (upstream != local && upstream > 0 && local > 0).then(|| {
        Remedy::Wait(check::VERSIONS_MATCH.blocked(format!(
                "this server runs PostgreSQL {local}, but upstream \"{upstream_name}\" runs PostgreSQL {upstream}"
            ), "Streaming replication requires the same major version. Give this node binaries and data of \
             the primary's version."))
    })
}

/// Returns the remedy for the upstream's answer to a test connection. In `WalRemoved`, `elsewhere` is whether another
/// source has the segment, or `None` if that is unknown.
fn remedy_for_answer(answer: &UpstreamAnswer, name: &str) -> Option<Remedy> {
    let remedy = match answer {
        UpstreamAnswer::Unreachable { why } => Remedy::Wait(check::PRIMARY_IS_REACHED.blocked(
            format!("could not connect to upstream \"{name}\": {why}"),
            "Check name resolution, the network and firewalls between the nodes, and \
             \"listen_addresses\" on the primary.",
        )),
        UpstreamAnswer::Refused { sqlstate, why } => Remedy::Wait(rejection_reason(sqlstate, why, name)),
        UpstreamAnswer::OtherCluster { system_id } => {
            Remedy::Wait(check::PRIMARY_IS_OF_THIS_CLUSTER.blocked(
                format!(
                    "the server at the address of upstream \"{name}\" belongs to a different database \
                 cluster (system identifier {system_id})"
                ),
                "Correct \"postgres.advertise\" on that node, or the address that its host name resolves to.",
            ))
        }
        UpstreamAnswer::WalRemoved {
            file,
            elsewhere: Some(false),
        } => Remedy::Reinitialize(check::WAL_IS_TO_BE_HAD.waiting(
            format!(
                "upstream \"{name}\" has removed required WAL segment \"{file}\", and no other source has it"
            ),
            "No action is needed. The standby is reinitialized, and the old data directory is set aside.",
        )),
        UpstreamAnswer::WalRemoved { file, elsewhere } => Remedy::Wait(check::WAL_IS_TO_BE_HAD.blocked(
            format!("upstream \"{name}\" has removed required WAL segment \"{file}\""),
            if elsewhere.is_some() {
                "No action is needed. The segment is restored from the archive."
            } else {
                "Fix the archive (see \"pgctl repo\") or \"restore_command\". If the WAL is permanently \
                 lost, reinitialize the standby: stop the agent and PostgreSQL, move the data directory \
                 away, and start the agent."
            },
        )),
        UpstreamAnswer::StreamingRefused { sqlstate, why } => Remedy::Wait(check::STANDBY_STREAMS.blocked(
            format!("could not start streaming from upstream \"{name}\": {why} (SQLSTATE {sqlstate})"),
            "Check the logs of both servers.",
        )),
        // The caller has already handled divergence.
        UpstreamAnswer::Diverged { .. } | UpstreamAnswer::Streams | UpstreamAnswer::Other => return None,
    };
    Some(remedy)
}

/// Explains why the upstream called `name` rejected the test connection. Any SQLSTATE other than a connection limit or
/// a server that is not ready is taken as an authentication or `pg_hba.conf` problem.
fn rejection_reason(sqlstate: &str, why: &str, name: &str) -> Reason {
    match sqlstate {
        // too_many_connections, and configuration_limit_exceeded
        "53300" | "53400" => check::PRIMARY_HAS_ROOM.blocked(
            format!("upstream \"{name}\" has no free connection for a standby: {why}"),
            "On that server, terminate unneeded WAL senders (see pg_stat_replication), or increase \
             \"max_wal_senders\" or \"max_connections\".",
        ),
        // cannot_connect_now
        "57P03" => check::PRIMARY_IS_REACHED.waiting(
            format!("upstream \"{name}\" is not accepting connections: {why}"),
            "Wait for that server to start.",
        ),
        _ => check::PRIMARY_ADMITS_STANDBY.blocked(
            format!("upstream \"{name}\" rejected the replication connection: {why} (SQLSTATE {sqlstate})"),
            "The replication role or pgctl's entries in the primary's pg_hba.conf may have been \
             changed. The primary's agent repairs both. If this persists, check its log.",
        ),
    }
}

/// Finds the cause when the upstream is able to stream. The problem must then be this standby or its replication slot.
fn standby_or_slot_remedy(view: &NodeView<'_>, diagnosis: &StreamingDiagnosis, name: &str) -> Remedy {
    // `outdated` is set if the installed binaries differ from the version that the server runs.
    if let Some(outdated) = diagnosis.outdated {
        let version = |number: u32| format!("{}.{}", number / 10_000, number % 10_000);
        return Remedy::Restart(check::SERVER_RUNS_ITS_PROGRAMS.waiting(
            format!(
                "the server runs PostgreSQL {}, but the installed binaries are {}: the WAL receiver \
                 library may fail to load",
                version(outdated.runs),
                version(outdated.installed)
            ),
            "No action is needed. The agent restarts PostgreSQL.",
        ));
    }
    // The WAL receiver rejects a source server that does not accept writes, and a restart does not change that.
    if let Server::Standby(standby) = &view.pg.server
        && diagnosis
            .demoted_source_end
            .is_some_and(|end| end <= standby.replay)
    {
        return Remedy::Wait(check::STANDBY_STREAMS.waiting(
            format!("upstream \"{name}\" belongs to a standby cluster, and has no further WAL"),
            SOURCE_NEEDS_PRIMARY,
        ));
    }
    let slot = view.conf.as_ref().and_then(|conf| conf.slot.clone());
    let slot = slot.unwrap_or_else(|| view.state.slot_name(view.me));
    let slot_problem = match diagnosis.slot {
        Some(UpstreamSlotState::Missing) => Some("does not exist"),
        Some(UpstreamSlotState::Lost) => Some("has lost required WAL"),
        Some(UpstreamSlotState::Active) => Some("is in use by another connection"),
        Some(UpstreamSlotState::Free | UpstreamSlotState::Other) | None => None,
    };
    // At a damaged record in WAL that it has received, PostgreSQL stops each new WAL receiver before it connects. Only
    // a restart makes it forget that it has that WAL.
    if waits_for_wal(diagnosis.replay_wait_event.as_deref()) && slot_problem.is_none() {
        return Remedy::Restart(check::STANDBY_STREAMS.waiting(
            format!(
                "upstream \"{name}\" is ready to stream, but this standby waits for WAL without requesting it"
            ),
            "The agent restarts PostgreSQL if this persists. Check the standby's server log for damaged WAL.",
        ));
    }
    Remedy::Wait(match slot_problem {
        Some(problem) => check::SLOT_IS_READY.waiting(
            format!("replication slot \"{slot}\" on upstream \"{name}\" {problem}"),
            "The upstream's agent recreates a member's slot within seconds. Create any other slot with \
             pg_create_physical_replication_slot(). If the slot is in use, find the process in \
             pg_replication_slots.",
        ),
        None => check::STANDBY_STREAMS.waiting(
            format!("upstream \"{name}\" is ready to stream, but this standby has not requested WAL"),
            "Streaming starts automatically after local WAL is replayed. If it does not, check the \
             standby's server log.",
        ),
    })
}
