//! Maps the diagnosis of a standby that does not stream to a remedy.
//!
//! A standby is reinitialized only if the WAL that it needs no longer exists anywhere. A diverged one is rewound, and
//! one with outdated binaries or settings is restarted. For every other cause the data is intact, so the agent waits
//! and reports the cause with a hint.

use super::NodeView;
use crate::ids::NodeId;
use crate::not_streaming::{Answer, NotStreaming, Slot};
use crate::reason::Reason;

/// The remedy for a standby that does not stream, least disruptive first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Mend {
    /// The cause must go away, automatically or through an operator.
    Wait(Reason),
    /// The server must be restarted.
    Restart(Reason),
    /// No source has the required WAL.
    Copy(Reason),
}

impl Mend {
    pub(super) fn reason(self) -> Reason {
        match self {
            Mend::Wait(reason) | Mend::Restart(reason) | Mend::Copy(reason) => reason,
        }
    }
}

/// Returns the remedy for the diagnosed cause; `None` while no cause is known.
pub(super) fn mend(view: &NodeView<'_>, holder: NodeId) -> Option<Mend> {
    let theirs = view.holder.as_ref().and_then(|report| report.pg.as_ref());
    let theirs = theirs.map(|pg| pg.version_num);
    mend_towards(view, &view.state.name_of(holder), theirs)
}

/// Like `mend`, for an upstream called `name` with the version `theirs`.
pub(super) fn mend_towards(view: &NodeView<'_>, name: &str, theirs: Option<u32>) -> Option<Mend> {
    let found = view.pg.not_streaming.as_ref()?;
    if let Some(mend) = limits(found) {
        return Some(mend);
    }
    if let Some(reason) = replay_is_held(found) {
        return Some(Mend::Wait(reason));
    }
    if let Some(mend) = other_version(view, name, theirs) {
        return Some(mend);
    }
    match found.answer.as_ref()? {
        Answer::Streams => Some(own_side(view, found, name)),
        answer => refusal(answer, name),
    }
}

/// Detects settings that are lower than the primary's. They pause replay whether or not the standby streams.
pub(super) fn limits(found: &NotStreaming) -> Option<Mend> {
    let reason = || {
        Reason::shut(
            "settings-suffice-for-replay",
            format!(
                "WAL replay is blocked by insufficient parameter settings: {}",
                found.too_low.join(", ")
            ),
            "No action is needed. The standby restarts with the primary's values.",
        )
    };
    (!found.too_low.is_empty()).then(|| Mend::Restart(reason()))
}

/// Detects blocked replay. A standby requests more WAL only after it has replayed its local WAL.
fn replay_is_held(found: &NotStreaming) -> Option<Reason> {
    let event = found.replay_waits.as_deref()?;
    let (why, next) = match event {
        "RecoveryApplyDelay" => (
            "WAL replay is delayed by \"recovery_min_apply_delay\"",
            "Wait for replay to finish. To stream immediately, set the delay to 0 under \
             \"postgres.parameters\" in node.toml.",
        ),
        "RecoveryPause" => (
            "WAL replay is paused",
            "Run \"SELECT pg_wal_replay_resume()\" on this node.",
        ),
        "BufferPin" | "relation" | "transactionid" => (
            "WAL replay is blocked by a query on this standby",
            "Wait for the query to finish or for \"max_standby_streaming_delay\" to expire.",
        ),
        event if event.starts_with("RecoveryConflict") => (
            "WAL replay is blocked by a query on this standby",
            "Wait for the query to finish or for \"max_standby_streaming_delay\" to expire.",
        ),
        _ => return None,
    };
    let found = format!("{why}; streaming starts only after local WAL is replayed");
    Some(Reason::shut("replay-goes-on", found, next))
}

fn other_version(view: &NodeView<'_>, name: &str, theirs: Option<u32>) -> Option<Mend> {
    let theirs = theirs? / 10_000;
    let ours = view.pg.version_num / 10_000;
    // A version of 0 is unknown.
    (theirs != ours && theirs > 0 && ours > 0).then(|| {
        Mend::Wait(Reason::shut(
            "versions-match",
            format!("this server runs PostgreSQL {ours}, but upstream \"{name}\" runs PostgreSQL {theirs}"),
            "Streaming replication requires the same major version. Give this node binaries and data of \
             the primary's version.",
        ))
    })
}

fn refusal(answer: &Answer, name: &str) -> Option<Mend> {
    let mend = match answer {
        Answer::Unreachable { why } => Mend::Wait(Reason::shut(
            "primary-is-reached",
            format!("could not connect to upstream \"{name}\": {why}"),
            "Check name resolution, the network and firewalls between the nodes, and \
             \"listen_addresses\" on the primary.",
        )),
        Answer::Refused { sqlstate, why } => Mend::Wait(refused(sqlstate, why, name)),
        Answer::Foreign { system_id } => Mend::Wait(Reason::shut(
            "primary-is-of-this-cluster",
            format!(
                "the server at the address of upstream \"{name}\" belongs to a different database \
                 cluster (system identifier {system_id})"
            ),
            "Correct \"postgres.advertise\" on that node, or the address that its host name resolves to.",
        )),
        Answer::WalRemoved {
            file,
            elsewhere: Some(false),
        } => Mend::Copy(Reason::shut(
            "wal-is-to-be-had",
            format!(
                "upstream \"{name}\" has removed required WAL segment \"{file}\", and no other source has it"
            ),
            "No action is needed. The standby is reinitialized, and the old data directory is set aside.",
        )),
        Answer::WalRemoved { file, elsewhere } => Mend::Wait(Reason::shut(
            "wal-is-to-be-had",
            format!("upstream \"{name}\" has removed required WAL segment \"{file}\""),
            if elsewhere.is_some() {
                "No action is needed. The segment is restored from the archive."
            } else {
                "Fix the archive (see \"pgctl repo\") or \"restore_command\". If the WAL is permanently \
                 lost, reinitialize the standby: stop the agent and PostgreSQL, move the data directory \
                 away, and start the agent."
            },
        )),
        Answer::Unwilling { sqlstate, why } => Mend::Wait(Reason::shut(
            "standby-streams",
            format!("could not start streaming from upstream \"{name}\": {why} (SQLSTATE {sqlstate})"),
            "Check the logs of both servers.",
        )),
        // The caller has already handled divergence.
        Answer::Left { .. } | Answer::Streams | Answer::Other => return None,
    };
    Some(mend)
}

fn refused(sqlstate: &str, why: &str, name: &str) -> Reason {
    match sqlstate {
        // too_many_connections, and configuration_limit_exceeded
        "53300" | "53400" => Reason::shut(
            "primary-has-room",
            format!("upstream \"{name}\" has no free connection for a standby: {why}"),
            "On that server, terminate unneeded WAL senders (see pg_stat_replication), or increase \
             \"max_wal_senders\" or \"max_connections\".",
        ),
        // cannot_connect_now
        "57P03" => Reason::shut(
            "primary-is-reached",
            format!("upstream \"{name}\" is not accepting connections: {why}"),
            "Wait for that server to start.",
        ),
        _ => Reason::shut(
            "primary-admits-standby",
            format!("upstream \"{name}\" rejected the replication connection: {why} (SQLSTATE {sqlstate})"),
            "The replication role or pgctl's entries in the primary's pg_hba.conf may have been \
             changed. Restart the primary's agent to repair both. PostgreSQL keeps running.",
        ),
    }
}

/// Finds the cause if the upstream is able to stream: it is then in this standby or in its slot.
fn own_side(view: &NodeView<'_>, found: &NotStreaming, name: &str) -> Mend {
    if let Some(outdated) = found.outdated {
        let version = |number: u32| format!("{}.{}", number / 10_000, number % 10_000);
        return Mend::Restart(Reason::shut(
            "server-runs-its-programs",
            format!(
                "the server runs PostgreSQL {}, but the installed binaries are {}: the WAL receiver \
                 library may fail to load",
                version(outdated.runs),
                version(outdated.installed)
            ),
            "No action is needed. The agent restarts PostgreSQL.",
        ));
    }
    let slot = view.conf.as_ref().and_then(|conf| conf.slot.clone());
    let slot = slot.unwrap_or_else(|| view.state.slot_name(view.me));
    let slot_is = match found.slot {
        Some(Slot::Missing) => Some("does not exist"),
        Some(Slot::Lost) => Some("has lost required WAL"),
        Some(Slot::Active) => Some("is in use by another connection"),
        Some(Slot::Free | Slot::Other) | None => None,
    };
    Mend::Wait(match slot_is {
        Some(is) => Reason::shut(
            "slot-is-ready",
            format!("replication slot \"{slot}\" on upstream \"{name}\" {is}"),
            "The upstream's agent recreates a member's slot within seconds. Create any other slot with \
             pg_create_physical_replication_slot(). If the slot is in use, find the process in \
             pg_replication_slots.",
        ),
        None => Reason::shut(
            "standby-streams",
            format!("upstream \"{name}\" is ready to stream, but this standby has not requested WAL"),
            "Streaming starts automatically after local WAL is replayed. If it does not, check the \
             standby's server log.",
        ),
    })
}
