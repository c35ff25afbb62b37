//! Waits while the nodes of a finished major upgrade move to the original ports.
//!
//! An upgrade builds the new cluster on other ports of the same machines. If it was started with `--replace`, `pgctl
//! upgrade finish` moves the new servers and agents to the old cluster's ports.

use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::output::escape_control;
use crate::session::Session;
use agent_core::cluster::MemberKind;
use agent_core::view::MemberState;
use proto::control::Cluster;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(250);
const REPORT_EVERY: Duration = Duration::from_secs(20);
/// How long to wait for all servers to be running again after every node has moved.
const SETTLE_WITHIN: Duration = Duration::from_secs(30);

/// Returns the nodes of `old` that have not yet moved to their original addresses in the new cluster.
fn pending_nodes<'a>(old: &'a Cluster, current: Option<&Cluster>) -> Vec<&'a str> {
    // A different system identifier shows that the reply comes from the new cluster.
    let new = current.filter(|current| current.system_id != old.system_id);
    let has_moved = |name: &str, peer: &str| {
        new.is_some_and(|new| {
            new.members
                .iter()
                .all(|member| member.name != name || member.peer == peer)
        })
    };
    let members = old
        .members
        .iter()
        .filter(|member| !has_moved(&member.name, &member.peer));
    members.map(|member| member.name.as_str()).collect()
}

/// Returns whether the primary (`holder`) accepts writes (`gate_open`) and every standby is streaming. A report that
/// is older than `since_move` may describe a server that has stopped for the move.
fn is_settled(cluster: &Cluster, since_move: Duration) -> bool {
    let is_current = |age_ms: u64| Duration::from_millis(age_ms) < since_move;
    let is_ready = |member: &proto::control::Member| match member.holder {
        true => member.gate_open == Some(true),
        false => {
            member.kind() == Some(MemberKind::Witness)
                || member.state() == Some(MemberState::Streaming)
                    && member.report_age_ms.is_some_and(is_current)
        }
    };
    cluster.members.iter().any(|it| it.holder) && cluster.members.iter().all(is_ready)
}

/// Fails unless the cluster accepts writes, in which case only a standby is late.
fn report_unsettled(cluster: Option<&Cluster>) -> Result<(), Failure> {
    if cluster.is_some_and(|cluster| cluster.writable) {
        eprintln!("warning: not every standby is streaming yet; see \"pgctl list\"");
        return Ok(());
    }
    Err(Failure::Unknown {
        message: "the upgrade is finished, but the cluster does not accept writes on its original ports yet"
            .to_owned(),
        hint: "Check \"pgctl status\" and \"pgctl explain\".".to_owned(),
    })
}

/// Waits until all nodes have moved and the cluster has settled. `old` is the cluster before the upgrade was finished.
pub(super) async fn wait(session: &Session, old: &Cluster) -> Result<(), Failure> {
    let (mut last_report, mut moved_at) = (Instant::now(), None);
    loop {
        let asked_at = Instant::now();
        // Each agent is unavailable for a moment.
        let current = session.cluster().await.ok();
        let waiting = pending_nodes(old, current.as_ref());
        if waiting.is_empty() {
            let since = *moved_at.get_or_insert_with(Instant::now);
            if current
                .as_ref()
                .is_some_and(|it| is_settled(it, asked_at.saturating_duration_since(since)))
            {
                return Ok(());
            }
            if since.elapsed() > SETTLE_WITHIN {
                return report_unsettled(current.as_ref());
            }
        } else if last_report.elapsed() > REPORT_EVERY {
            last_report = Instant::now();
            eprintln!(
                "still moving to the original ports: {}; a node moves only while all others are healthy and \
                 the cluster is not paused; the move continues if you interrupt this command",
                escape_control(&waiting.join(", "))
            );
        }
        tokio::time::sleep(POLL).await;
    }
}
