//! Waits while the nodes of a finished upgrade move to the original ports.

use crate::output::escape_control;
use crate::session::Session;
use proto::control::Cluster;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(250);
const REPORT_EVERY: Duration = Duration::from_secs(20);
/// How long to wait for all servers to be running again after every node has moved.
const SETTLE_WITHIN: Duration = Duration::from_secs(30);

/// Returns the nodes of `old` that have not yet moved to their original addresses in the new cluster.
fn pending_nodes<'a>(old: &'a Cluster, now: Option<&Cluster>) -> Vec<&'a str> {
    let new = now.filter(|now| now.system_id != old.system_id);
    let has_moved = |name: &str, peer: &str| {
        new.is_some_and(|new| new.members.iter().all(|it| it.name != name || it.peer == peer))
    };
    let members = old.members.iter().filter(|it| !has_moved(&it.name, &it.peer));
    members.map(|it| it.name.as_str()).collect()
}

/// Returns whether the primary accepts writes and every standby is streaming.
fn is_settled(cluster: &Cluster) -> bool {
    let works = |member: &proto::control::Member| match member.holder {
        true => member.gate_open == Some(true),
        false => member.kind == "witness" || member.state == "streaming",
    };
    cluster.members.iter().any(|it| it.holder) && cluster.members.iter().all(works)
}

/// Waits until all nodes have moved and the cluster has settled. `old` is the cluster before the upgrade was finished.
pub(super) async fn wait(session: &Session, old: &Cluster) {
    let (mut reported, mut moved_at) = (Instant::now(), None);
    loop {
        // Each agent is unavailable for a moment.
        let now = session.cluster().await.ok();
        let waiting = pending_nodes(old, now.as_ref());
        if waiting.is_empty() {
            let since = *moved_at.get_or_insert_with(Instant::now);
            if now.as_ref().is_some_and(is_settled) || since.elapsed() > SETTLE_WITHIN {
                return;
            }
        } else if reported.elapsed() > REPORT_EVERY {
            reported = Instant::now();
            eprintln!(
                "still moving to the original ports: {}; a node moves only while all others are healthy and \
                 the cluster is not paused; the move continues if you interrupt this command",
                escape_control(&waiting.join(", "))
            );
        }
        tokio::time::sleep(POLL).await;
    }
}
